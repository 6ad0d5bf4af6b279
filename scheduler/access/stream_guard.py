"""Interrupts the handler of an open stream when its caller is no longer authorized."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from dray.clock import in_step_s
from dray.errors import DrayError

__all__ = ["RECHECK_INTERVAL_S", "guard_stream"]

RECHECK_INTERVAL_S: Final = 1.0  # polled, because an expiry changes nothing in the store


@contextlib.asynccontextmanager
async def guard_stream(check: Callable[[], object]) -> AsyncIterator[None]:
    """Call `check` periodically while the block runs, and cancel the block if it raises.

    The block is cancelled wherever it waits, so it should include the writes to the client: one
    that stops reading must not keep its stream.

    Raises:
        DrayError: The error of `check`. A retryable one is ignored, since it is no refusal.
    """
    failure: DrayError | None = None
    timer: asyncio.TimerHandle
    loop = asyncio.get_running_loop()

    def schedule() -> asyncio.TimerHandle:
        return loop.call_later(in_step_s(loop.time(), RECHECK_INTERVAL_S), recheck)

    def recheck() -> None:
        nonlocal failure, timer
        deadline.reschedule(loop.time())  # undone below, so a bug in the check ends the stream too
        try:
            check()
        except DrayError as error:
            if not error.retryable:
                failure = error
                return
        deadline.reschedule(None)
        timer = schedule()

    timer = schedule()
    try:
        async with asyncio.timeout(None) as deadline:
            yield
    except TimeoutError:
        if failure is None:
            raise
        raise failure from None
    finally:
        timer.cancel()
