"""Polls until a deadline.

The first attempt is immediate, and the last is the first one that ends at or after the deadline.
An attempt is never interrupted; use `asyncio.timeout` for that.

    async for _ in poll(clock, POLL_INTERVAL_S, STOP_TIMEOUT_S):
        if not await list_tasks():
            return
    raise DeadlineExceeded("the tasks have not stopped")
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # it imports asyncio, which the small helper processes do without
    from dray.clock import Clock


def poll(clock: Clock, interval_s: float, timeout_s: float) -> AsyncIterator[float]:
    """Yield the elapsed seconds for each attempt, and sleep between attempts."""
    return _Attempts(clock, interval_s, timeout_s)


def poll_blocking(interval_s: float, timeout_s: float) -> Iterator[float]:
    """Like `poll`, on the system's clock; blocks."""
    started_s = time.monotonic()
    yield 0.0
    while time.monotonic() < started_s + timeout_s:
        time.sleep(interval_s)
        yield time.monotonic() - started_s


class _Attempts(AsyncIterator[float]):
    """Not a generator, which a loop that returns early would have to close."""

    def __init__(self, clock: Clock, interval_s: float, timeout_s: float) -> None:
        self._clock = clock
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._started_s: float | None = None

    async def __anext__(self) -> float:
        if self._started_s is None:
            self._started_s = self._clock.monotonic_s()
            return 0.0
        if self._clock.monotonic_s() >= self._started_s + self._timeout_s:
            raise StopAsyncIteration
        await self._clock.sleep(self._interval_s)
        return self._clock.monotonic_s() - self._started_s
