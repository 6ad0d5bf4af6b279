"""The schema of Compose files: their keys, and the values that each accepts."""
