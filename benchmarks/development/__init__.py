"""Measures the source and its tests."""
