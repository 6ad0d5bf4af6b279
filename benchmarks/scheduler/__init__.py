"""Measures planning, placement, the store and leader election."""
