"""Helpers that several test layers and the benchmarks share."""
