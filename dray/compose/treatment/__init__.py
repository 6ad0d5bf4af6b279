"""The support status of each Compose key: supported, ignored or rejected."""
