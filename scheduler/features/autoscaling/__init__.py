"""Scales services with their load."""
