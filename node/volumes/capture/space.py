"""Keeps a copy from filling its file system, which the applications usually write to as well."""

from __future__ import annotations

import os
from typing import Final

from dray.errors import ResourceExhausted

__all__ = ["SpaceMonitor"]

RESERVE_FRACTION: Final = 0.05  # of the file system's bytes and inodes
RESERVE_BYTES_MIN: Final = 64 * 2**20
RESERVE_BYTES_MAX: Final = 5 * 2**30
RESERVE_INODES_MAX: Final = 10_000
_CHECK_INTERVAL_BYTES: Final = 4 * 2**20
_HINT: Final = "free some space, or use a file system with reflinks (XFS, btrfs)"


class SpaceMonitor:
    """Watches the free space of the file system that holds a directory."""

    def __init__(self, directory: str) -> None:
        """Name the directory."""
        self._directory = directory
        self._unchecked_bytes = 0

    def require(self, size_bytes: int, inode_count: int) -> None:
        """Check that this much can be written without touching the reserve.

        Raises:
            ResourceExhausted: It cannot.
        """
        status = os.statvfs(self._directory)
        share_bytes = int(status.f_blocks * status.f_frsize * RESERVE_FRACTION)
        reserve_bytes = min(max(share_bytes, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX)
        free_bytes = status.f_bavail * status.f_frsize  # without the blocks reserved for root
        if status.f_blocks and free_bytes < size_bytes + reserve_bytes:
            raise ResourceExhausted(
                f"not enough space for a temporary copy in {self._directory}: it needs "
                f"{_format_mib(size_bytes)} more and leaves a reserve of "
                f"{_format_mib(reserve_bytes)}, but {_format_mib(free_bytes)} are free",
                hint=_HINT,
            )
        reserve_inodes = min(int(status.f_files * RESERVE_FRACTION), RESERVE_INODES_MAX)
        if status.f_files and status.f_favail < inode_count + reserve_inodes:  # btrfs has no limit
            raise ResourceExhausted(
                f"not enough inodes for a temporary copy in {self._directory}: it needs "
                f"{inode_count} more and leaves a reserve of {reserve_inodes}, "
                f"but {status.f_favail} are free",
                hint="remove files from that file system",
            )

    def spend(self, size_bytes: int) -> None:
        """Account for a write that is about to happen; every few MiB, `require` the next few."""
        self._unchecked_bytes += size_bytes
        if self._unchecked_bytes >= _CHECK_INTERVAL_BYTES:
            self._unchecked_bytes = 0
            self.require(_CHECK_INTERVAL_BYTES, 1)


def _format_mib(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:,.0f} MiB"
