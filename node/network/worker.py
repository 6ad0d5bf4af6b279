"""Runs blocking network operations one at a time on a dedicated thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from dray.errors import Unavailable

__all__ = ["SerialThreadWorker"]

_T = TypeVar("_T")


class SerialThreadWorker:
    """A single thread: a cancelled caller's operation finishes before the next one starts."""

    def __init__(self, name: str) -> None:
        """Start the thread with the first call."""
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=name)
        self._is_closed = False

    async def run(self, function: Callable[..., _T], *arguments: object) -> _T:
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
