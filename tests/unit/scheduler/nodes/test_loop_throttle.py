"""The work of thousands of streams is spread over passes of the event loop."""

from __future__ import annotations

import asyncio
import itertools

from dray.scheduler.nodes.loop_throttle import LoopThrottle
from tests.support.deadlines import HANG_TIMEOUT_S

PIECES = 20
AT_ONCE = 3


async def test_work_per_loop_pass_is_limited_and_ordered() -> None:
    """All are ready at once; each pass does a few of them, in the order in which they came."""
    turns = LoopThrottle(AT_ONCE)
    done: list[int] = []

    async def work(number: int) -> None:
        async with turns:
            done.append(number)

    counts = [0]
    async with asyncio.TaskGroup() as group:
        for number in range(PIECES):
            group.create_task(work(number))
        while len(done) < PIECES:
            await asyncio.sleep(0)
            counts.append(len(done))
    assert done == list(range(PIECES))
    assert max(after - before for before, after in itertools.pairwise(counts)) <= AT_ONCE


async def test_a_failed_work_item_releases_the_throttle() -> None:
    """Nobody waits forever behind it."""
    turns = LoopThrottle(1)
    for _ in range(3):
        try:
            async with turns:
                raise ValueError
        except ValueError:
            pass
    async with asyncio.timeout(HANG_TIMEOUT_S), turns:
        pass
