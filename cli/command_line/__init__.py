"""Parses command lines: shared flags, target names, completion and hints for unknown commands."""
