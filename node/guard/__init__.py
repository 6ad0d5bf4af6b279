"""Kills containers without Docker or the daemon: singletons, and runs whose input was cut."""
