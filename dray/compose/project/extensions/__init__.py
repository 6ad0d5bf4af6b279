"""Converts what dray adds to Compose: `x-dray`, `x-ports`, and labels that mean the same."""
