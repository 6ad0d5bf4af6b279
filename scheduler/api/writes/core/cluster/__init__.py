"""Drafts writes to the cluster itself: nodes, users, tokens, keys and settings."""
