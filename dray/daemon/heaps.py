"""Reduces daemon memory use: limits glibc's malloc arenas and trims freed memory."""

from __future__ import annotations

import contextlib
import ctypes
from typing import Final

MALLOPT_ARENA_MAX_OPTION: Final = -8  # of glibc's malloc.h
MALLOC_ARENAS_MAX: Final = 2


def limit_heaps() -> None:
    """Limit glibc's arenas: by default each worker thread grows its own and never shrinks it.

    The threads seldom allocate at the same time, because Python code runs in one at a time. With
    another C library nothing happens.
    """
    with contextlib.suppress(OSError, AttributeError):  # not glibc
        ctypes.CDLL(None).mallopt(MALLOPT_ARENA_MAX_OPTION, MALLOC_ARENAS_MAX)


def trim_heaps() -> None:
    """Give memory back to the kernel that glibc keeps for later: some 3 MB after gRPC's import."""
    with contextlib.suppress(OSError, AttributeError):  # not glibc
        ctypes.CDLL(None).malloc_trim(0)
