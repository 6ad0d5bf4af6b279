"""Writes to the cluster itself: nodes, users, tokens, keys and its settings."""
