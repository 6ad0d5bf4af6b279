"""Measures what the visitors of a plain site get: page times, pauses and lost orders."""
