"""Defines the minimum free disk space of a healthy node.

Below it a node accepts no new tasks, and dray's own data never fills a disk that far.
"""

from __future__ import annotations

from typing import Final

REQUIRED_FREE_FRACTION: Final = 0.05
REQUIRED_FREE_BYTES_CAP: Final = 2 * 1024**3  # enough on a large disk, where 5 % is much more


def free_bytes_min(total_bytes: int) -> int:
    """Return how much of a disk of this size has to be free."""
    return min(int(total_bytes * REQUIRED_FREE_FRACTION), REQUIRED_FREE_BYTES_CAP)
