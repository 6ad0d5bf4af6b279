"""Implements timeouts that count only the time in which the watched processes are idle.

A startup that takes a second on a fast host takes twenty on a small board or under emulation. So
the total time is not limited, only the time in which no process uses the CPU, which suggests a wait
for something that will not come. Time spent runnable but not scheduled counts as work.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

__all__ = ["IdleTimeCounter", "IdleTimeout"]

PROC_DIRECTORY: Final = Path("/proc")
_NANOSECONDS_PER_S: Final = 1e9


class IdleTimeCounter:
    """Accumulates the time in which no watched process was busy."""

    def __init__(self, now_s: float, busy_total_s: float) -> None:
        """Start counting.

        Args:
            now_s: The monotonic time.
            busy_total_s: The processes' total busy time so far.
        """
        self._started_at_s = self._last_sample_at_s = now_s
        self._last_busy_total_s = busy_total_s
        self.elapsed_s = 0.0
        self.idle_s = 0.0

    def add_sample(self, now_s: float, busy_total_s: float) -> None:
        """Add a sample. The total may shrink, because exited processes drop out of it."""
        passed_s, busy_s = (
            now_s - self._last_sample_at_s,
            max(0.0, busy_total_s - self._last_busy_total_s),
        )
        self.idle_s += max(0.0, passed_s - busy_s)
        self._last_sample_at_s, self._last_busy_total_s = now_s, busy_total_s
        self.elapsed_s = now_s - self._started_at_s


class IdleTimeout:
    """A timeout that advances only while the watched processes are idle."""

    def __init__(self, timeout_s: float, process_ids: Callable[[], Iterable[int]]) -> None:
        """Start counting.

        Args:
            timeout_s: The idle time allowed.
            process_ids: Returns the processes being waited for and those that they depend on.
        """
        self._timeout_s = timeout_s
        self._list_process_ids = process_ids
        self.counter = IdleTimeCounter(time.monotonic(), 0.0)

    async def has_expired(self) -> bool:
        """Return whether the processes have been idle for too long."""
        busy_total_s = await asyncio.to_thread(_total_busy_time_s, tuple(self._list_process_ids()))
        self.counter.add_sample(time.monotonic(), busy_total_s)
        return self.counter.idle_s >= self._timeout_s


def _total_busy_time_s(process_ids: tuple[int, ...]) -> float:
    """Return the total time that the processes' threads were running or runnable."""
    files = (file for pid in process_ids for file in PROC_DIRECTORY.glob(f"{pid}/task/*/schedstat"))
    return sum(map(_read_thread_busy_time_s, files))


def _read_thread_busy_time_s(file: Path) -> float:
    try:
        ran_ns, kept_waiting_ns, _ = file.read_text().split()
    except (OSError, ValueError):  # the thread has exited
        return 0.0
    return (int(ran_ns) + int(kept_waiting_ns)) / _NANOSECONDS_PER_S
