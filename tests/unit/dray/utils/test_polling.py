"""Polling makes an attempt at once, and a last one at the deadline."""

from __future__ import annotations

import asyncio

import pytest

from dray.clock import ManualClock
from dray.utils.polling import poll, poll_blocking


@pytest.mark.parametrize(
    ("timeout_s", "attempt_s", "expected"),
    [(0, 0, [0]), (4, 0, [0, 2, 4]), (3, 0, [0, 2, 4]), (4, 1, [0, 3]), (4, 9, [0])],
)
async def test_attempts_end_at_the_deadline(timeout_s, attempt_s, expected) -> None:
    """The time that an attempt takes counts."""
    clock, attempts = ManualClock(), []

    async def run() -> None:
        async for elapsed_s in poll(clock, 2, timeout_s):
            attempts.append(elapsed_s)
            await clock.sleep(attempt_s)

    await asyncio.gather(run(), clock.advance(60))
    assert attempts == expected


def test_blocking_poll_with_zero_timeout_makes_one_attempt() -> None:
    """It does not sleep after the last one."""
    assert list(poll_blocking(3_600, 0)) == [0]
