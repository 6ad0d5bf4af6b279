"""Counts the alerts of a real cluster; see `__main__`."""
