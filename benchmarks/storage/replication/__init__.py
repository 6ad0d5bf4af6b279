"""Fails databases over under writes; see `__main__`."""
