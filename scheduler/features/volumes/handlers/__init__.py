"""Serves the RPCs for volumes and backup targets."""
