"""Reads command lines: shared flags, what a name means, completion, habits of other tools."""
