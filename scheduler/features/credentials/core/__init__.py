"""Validates and drafts the writes of users, tokens and keys."""
