"""Decides what is backed up, restored and expired. Pure."""
