"""Handles the RPCs of backup targets, and of backups, restores and copies of volumes."""
