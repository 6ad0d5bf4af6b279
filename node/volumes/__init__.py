"""Copies whole volumes with all file metadata, for backups, restores and moves."""

__all__: list[str] = []
