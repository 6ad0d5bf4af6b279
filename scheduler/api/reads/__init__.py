"""Handlers of the read-only RPCs."""
