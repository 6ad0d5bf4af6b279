"""Measures backups of databases under writes; see `__main__`."""
