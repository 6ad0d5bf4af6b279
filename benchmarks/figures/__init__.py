"""Measures the published figures, and generates their tables."""
