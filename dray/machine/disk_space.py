"""Defines the minimum free disk space of a healthy node.

Below it a node accepts no new tasks, and dray's own data never fills a disk that far.
"""

from __future__ import annotations

from typing import Final

__all__ = ["free_bytes_min"]

FREE_SHARE_MIN: Final = 0.05
FREE_BYTES_MIN: Final = 2 * 1024**3  # enough on a large disk, where 5 % is much more


def free_bytes_min(total_bytes: int) -> int:
    """Return how much of a disk of this size has to be free."""
    return min(int(total_bytes * FREE_SHARE_MIN), FREE_BYTES_MIN)
