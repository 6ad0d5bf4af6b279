"""Limits the work per event loop iteration, so that the leader's lease is renewed in time.

One iteration runs everything that is ready. When 6,100 nodes connect to a new leader and report
their tasks, that would take half a minute, and the lease would expire meanwhile. So expensive work
takes a *turn*, and each iteration has a limited number of turns.
"""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Final

TURNS_PER_ITERATION: Final = 8  # a node's report of 328 tasks takes about 4 ms


class LoopThrottle:
    """Admits a limited number of pieces of work to each pass of the event loop, in order.

    Use `async with turns:` around work that does not wait.
    """

    def __init__(self, at_once: int = TURNS_PER_ITERATION) -> None:
        """Start with all turns free."""
        self._semaphore = asyncio.Semaphore(at_once)

    async def __aenter__(self) -> None:
        """Wait for a turn."""
        await self._semaphore.acquire()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Release the turn in the next pass."""
        try:
            await asyncio.sleep(0)  # `Clock.sleep` would set a timer
        finally:
            self._semaphore.release()
