"""Decides what happens to volumes. Pure."""
