"""Counts failed requests while real servers in a plain Compose file are updated."""
