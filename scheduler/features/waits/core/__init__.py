"""Judges the progress of a wait. Pure."""
