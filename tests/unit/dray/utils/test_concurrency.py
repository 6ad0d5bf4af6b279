"""Overlapping waits end like the same waits in turn, and leave no task behind."""

from __future__ import annotations

import asyncio

import pytest

from dray.utils.concurrency import run_both


async def test_both_waits_run_at_the_same_time():
    """Neither could end alone."""
    barrier = asyncio.Barrier(2)
    assert sorted(await run_both(barrier.wait(), barrier.wait())) == [0, 1]


async def test_the_first_error_wins_although_the_second_comes_sooner():
    """So a message does not depend on which response arrives first."""
    has_failed = asyncio.Event()

    async def fail_late():
        await has_failed.wait()
        raise KeyError

    async def fail_early():
        has_failed.set()
        raise ValueError

    with pytest.raises(KeyError):
        await run_both(fail_late(), fail_early())


async def test_a_failure_cancels_the_other_wait():
    """It would never end."""
    loop = asyncio.get_running_loop()
    started, never = loop.create_future(), loop.create_future()

    async def fail():
        await started
        raise KeyError

    async def hang():
        started.set_result(None)
        await never

    with pytest.raises(KeyError):
        await run_both(fail(), hang())
    assert never.cancelled()
