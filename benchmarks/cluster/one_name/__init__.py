"""Measures whether a site stays reachable under one name."""
