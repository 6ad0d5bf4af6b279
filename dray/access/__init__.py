"""Certificates and join tokens, which authenticate nodes and users."""
