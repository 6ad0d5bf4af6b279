"""Defines how much memory a node must keep available; nodes and the leader agree on it."""

from __future__ import annotations

from typing import Final

MIB: Final = 1024**2
GIB: Final = 1024**3
_FREE_SHARE_MIN: Final = 0.1
_FREE_BYTES_ENOUGH: Final = 4 * GIB  # on a host of any size


def free_memory_min(total_bytes: int) -> int:
    """Return the available memory below which a host is under pressure."""
    return min(int(_FREE_SHARE_MIN * total_bytes), _FREE_BYTES_ENOUGH)


def free_memory_target(total_bytes: int) -> int:
    """Return what a relieving move aims to leave available, so that none follows at once."""
    return free_memory_min(total_bytes) * 5 // 4


def format_memory(size_bytes: int) -> str:
    """Return a measured amount for a sentence, such as "320 MiB" or "1.5 GiB"."""
    return f"{size_bytes / GIB:.1f} GiB" if size_bytes >= GIB else f"{-(-size_bytes // MIB)} MiB"
