"""Stores backups in restic repositories, by running the restic program."""
