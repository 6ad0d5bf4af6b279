"""Starts this host's daemons and keeps them running, with systemd or without."""
