"""Keeps the public DNS records of the names that an admin has handed over."""
