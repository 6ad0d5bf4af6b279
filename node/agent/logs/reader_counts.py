"""Keeps an ended container until the readers of its log have finished."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Final

from dray.node.system.signals import ChangeSignal

__all__ = ["LogReaderCounts"]

READER_DRAIN_TIMEOUT_S: Final = 10.0  # how long an ended container stays for readers of its logs
JOB_READER_IDLE_TIMEOUT_S: Final = (
    30.0  # a job run's container stays until its readers stall for this long
)
JOB_READER_DRAIN_TIMEOUT_S: Final = 600.0  # but no longer than this


class LogReaderCounts:
    """Counts the readers of each container's logs, so that it is not removed before they finish."""

    def __init__(self) -> None:
        """Start without readers."""
        self.drain_timeout_s = READER_DRAIN_TIMEOUT_S
        self.job_idle_timeout_s = JOB_READER_IDLE_TIMEOUT_S
        self._readers_by_container: Counter[str] = Counter()
        self._job_lines_read: dict[str, int] = {}  # lines read so far, of containers of runs
        self._changed = ChangeSignal()

    @contextlib.contextmanager
    def track_reader(self, container_id: str, *, is_run: bool = False) -> Iterator[None]:
        """Count a reader of a container while the block runs."""
        self._readers_by_container[container_id] += 1
        if is_run:
            self._job_lines_read.setdefault(container_id, 0)
        try:
            yield
        finally:
            self._readers_by_container[container_id] -= 1
            if not self._readers_by_container[container_id]:
                del self._readers_by_container[container_id]
                self._job_lines_read.pop(container_id, None)
            self._changed.notify()

    def record_line_read(self, container_id: str) -> None:
        """Record that a reader has made progress."""
        if container_id in self._job_lines_read:
            self._job_lines_read[container_id] += 1

    async def wait_until_drained(self, container_id: str) -> None:
        """Wait until an ended container has no readers, for at most `drain_timeout_s`.

        The output of a run is its result, so its readers are waited for while they make progress.
        """
        if container_id not in self._job_lines_read:
            await self._wait_for_readers(container_id, self.drain_timeout_s)
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(JOB_READER_DRAIN_TIMEOUT_S):
                seen = -1
                while (lines := self._job_lines_read.get(container_id, seen)) != seen:
                    seen = lines
                    await self._wait_for_readers(container_id, self.job_idle_timeout_s)

    async def _wait_for_readers(self, container_id: str, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while container_id in self._readers_by_container:
                    await self._changed.wait(self._changed.version)
