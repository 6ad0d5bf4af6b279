"""Provides IPv6 for published ports and for containers."""
