"""Converts dray's Compose extensions: `x-dray`, `x-ports`, and equivalent Swarm labels."""
