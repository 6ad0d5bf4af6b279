"""Lets the daemon's loops wait for changes, and for the tasks that they cancel."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Any


class ChangeSignal:
    """A change counter that can be waited on."""

    def __init__(self) -> None:
        self.version = 0
        self._waiters: set[asyncio.Future[None]] = set()

    def notify(self) -> None:
        """Increase the number and wake all waiters."""
        self.version += 1
        waiting, self._waiters = self._waiters, set()
        for future in waiting:
            if not future.done():
                future.set_result(None)

    async def wait(self, after: int) -> int:
        """Return the number once it is above `after`."""
        while self.version <= after:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.add(future)
            try:
                await future
            finally:
                self._waiters.discard(future)
        return self.version


async def cancel_and_discard(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel tasks and wait for their end, discarding their results and errors."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


async def wait_at_most(waiting: Awaitable[object], timeout_s: float | None) -> bool:
    """Return whether a wait has ended in time; None: there is no timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await waiting
        return True
    return False
