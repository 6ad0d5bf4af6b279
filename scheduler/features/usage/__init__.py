"""Measures what services use, and reports nodes that lack memory."""
