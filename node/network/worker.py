"""Runs network operations one at a time: on a dedicated thread, or shared by several callers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from dray.errors import Unavailable


class SerialThreadWorker:
    """A single thread: a cancelled caller's operation finishes before the next one starts."""

    def __init__(self, name: str) -> None:
        """Start the thread with the first call."""
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=name)
        self._is_closed = False

    async def run[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function outside the event loop.

        Raises:
            Unavailable: The worker is closed.
        """
        if self._is_closed:
            raise Unavailable("the node's network is closed", retryable=False)
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._executor, lambda: function(*arguments))

    def close(self) -> None:
        """Take no more calls; the one that is under way ends by itself."""
        self._is_closed = True
        self._executor.shutdown(wait=False, cancel_futures=True)


class CoalescingRunner:
    """A job that writes out the current state, so that one run satisfies all waiting callers."""

    def __init__(self, run: Callable[[], Awaitable[None]], lock: asyncio.Lock) -> None:
        """Run the job under a lock that others may hold too."""
        self._job = run
        self._lock = lock
        self._last_requested_ticket = self._last_served_ticket = 0

    async def run_and_wait(self) -> None:
        """Return once a run that began after this call has succeeded.

        An error is raised to the caller that made the run; those who waited for it run again.
        """
        self._last_requested_ticket += 1
        ticket = self._last_requested_ticket
        async with self._lock:
            if self._last_served_ticket >= ticket:
                return
            latest = self._last_requested_ticket
            await self._job()
            self._last_served_ticket = latest
