"""Coalesces concurrent requests for a job: callers that arrive during a run share the next."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

__all__ = ["CoalescingRunner"]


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
