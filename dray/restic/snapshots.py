"""Defines the values that describe a repository's snapshots."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

SNAPSHOT_ID_PATTERN: Final = r"[0-9a-f]{8,64}"  # restic prints the first 8 digits


@dataclass(frozen=True, slots=True)
class Snapshot:
    """One backup in a repository, with its full id."""

    snapshot_id: str
    unix_s: float
    host: str
    tags: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class BackupSummary:
    """The result of a backup.

    Attributes:
        snapshot_id: The full id.
        size_bytes: The total size of the files.
        added_bytes: The size of the data that the repository lacked, before compression.
    """

    snapshot_id: str
    size_bytes: int
    added_bytes: int
