"""Waits for a condition, with a bound, and without sleeping for luck."""

import asyncio
import time
from collections.abc import Callable

from tests.lab.errors import LabError

POLL_S = 0.02
# A check that takes this long starts programs. Run back to back, it would keep a core busy.
SLOW_CHECK_S = 0.1
SLOW_CHECK_POLL_S = 0.5


def wait_for[T](
    condition: Callable[[], T | None],
    what: str,
    *,
    deadline_s: float = 90.0,
    poll_s: float | None = None,
    ignore: tuple[type[BaseException], ...] = (),
) -> T:
    """Return the first true value of a condition.

    Args:
        condition: Checked repeatedly.
        what: What is waited for, for the message: "the engine answers".
        deadline_s: Seconds until this gives up.
        poll_s: Seconds between two checks; by default longer after a slow check.
        ignore: Exceptions of the condition that count as "not yet".

    Raises:
        LabError: It was not true in time; the last ignored exception is its cause.
    """
    end = time.monotonic() + deadline_s
    last: BaseException | None = None
    while True:
        started_s = time.monotonic()
        try:
            if value := condition():
                return value
        except ignore as err:
            last = err
        if time.monotonic() > end:
            raise LabError(f"waited {deadline_s:g} s in vain until {what}") from last
        is_slow = time.monotonic() - started_s > SLOW_CHECK_S
        time.sleep(poll_s or (SLOW_CHECK_POLL_S if is_slow else POLL_S))


async def until(
    condition: Callable[[], object], deadline_s: float = 30.0, poll_s: float = 0.01
) -> None:
    """Let the event loop run until a condition holds.

    Raises:
        TimeoutError: It did not in time.
    """
    async with asyncio.timeout(deadline_s):
        while not condition():
            await asyncio.sleep(poll_s)


async def until_in_thread(condition: Callable[[], object], deadline_s: float = 40.0) -> None:
    """Wait as `until` does, for a condition whose check blocks."""
    async with asyncio.timeout(deadline_s):
        while not await asyncio.to_thread(condition):
            await asyncio.sleep(0.05)
