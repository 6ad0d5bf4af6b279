"""Rewrites Compose features that assume a single Docker engine into cluster equivalents."""
