"""Derives the limit of processes for containers that set none."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

__all__ = ["read_default_pids_limit"]

DEFAULT_PIDS_MIN: Final = 4_096
_NODE_FRACTION: Final = 4  # a quarter: a leak in three replicas still leaves the daemons room


def read_default_pids_limit(kernel_dir: Path = Path("/proc/sys/kernel")) -> int:
    """Return a container's share of the threads that the kernel allows, which grow with memory."""
    limits = []
    for name in ("pid_max", "threads-max"):
        with contextlib.suppress(OSError, ValueError):
            limits.append(int((kernel_dir / name).read_text()))
    return max(DEFAULT_PIDS_MIN, min(limits, default=0) // _NODE_FRACTION)
