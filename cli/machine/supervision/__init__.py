"""Starts the daemons of this machine and keeps them running, with systemd or without."""
