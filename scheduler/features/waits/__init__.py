"""Waits for the result of a write, and decides its outcome."""
