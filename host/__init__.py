"""Manages the local host's cluster membership: preflight checks, init, join and leave."""
