"""Reboots the hosts one at a time, as a stored operation."""
