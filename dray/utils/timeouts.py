"""Helps clean-up code, which may run in a task that is being cancelled."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any


@contextlib.asynccontextmanager
async def cleanup_timeout(timeout_s: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but it raises TimeoutError in a cancelled task on every Python.

    Before 3.11.3, so on Debian 12, that one raises CancelledError there and skips the handler.
    """
    task = asyncio.current_task()
    assert task is not None
    earlier_cancellations = task.cancelling()
    timeout = asyncio.timeout(timeout_s)
    try:
        async with timeout:
            yield
    except asyncio.CancelledError as error:
        if timeout.expired() and task.cancelling() <= earlier_cancellations:
            raise TimeoutError from error
        raise


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks and wait until they have ended; their errors are left for the caller."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
