"""Validates changes of the desired state, and commits each exactly once."""
