"""Decides which project owns a name or port, and who else may use it."""
