"""Checks a real cluster against what its engines and clients see, under operations and faults."""
