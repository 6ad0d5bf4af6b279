"""Floating addresses: keepalived keeps each on one of the nodes that serve."""
