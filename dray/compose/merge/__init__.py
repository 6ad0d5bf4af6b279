"""Merges several Compose files, with their `include` and `extends`, into one tree."""
