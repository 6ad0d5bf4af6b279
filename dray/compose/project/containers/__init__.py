"""Converts the keys of a service that describe its container."""
