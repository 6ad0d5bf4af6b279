"""Reboots the host on the leader's order."""
