"""Floating addresses on this node."""
