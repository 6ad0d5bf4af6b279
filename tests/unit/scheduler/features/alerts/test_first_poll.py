"""A new leader of a large cluster lets its nodes reconnect before it looks for problems."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock
from dray.scheduler.features.alerts import loop
from dray.scheduler.planning.round.reconnection import HOLD_TASKS_MIN
from tests.support.builders import a_snapshot, a_task


@pytest.mark.parametrize(("task_count", "delay_s"), [(HOLD_TASKS_MIN - 1, 0.0), (12_000, 6.0)])
async def test_only_the_first_poll_of_a_large_cluster_is_delayed(monkeypatch, task_count, delay_s):
    """It would find only unknown tasks, and show them until the next poll."""
    monkeypatch.setattr(loop, "ETCD_POLL_INTERVAL_S", 3_600.0)
    clock, polls_s = ManualClock(monotonic_s=0.0), []

    async def update_index():
        polls_s.append(clock.monotonic_s())

    mirror = SimpleNamespace(snapshot=a_snapshot([], {1: [a_task(1)] * task_count}))
    app = SimpleNamespace(
        features=(),
        environment=SimpleNamespace(clock=clock, mirror=mirror, log=None),
        states=SimpleNamespace(
            update_index=update_index, current=lambda: SimpleNamespace(leader_state=None)
        ),
    )
    task = asyncio.create_task(loop.ProblemLoop(app, fence=None).run())
    await clock.advance(delay_s + 2.5 * loop.POLL_INTERVAL_S)
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
    assert polls_s == [delay_s + loop.POLL_INTERVAL_S, delay_s + 2 * loop.POLL_INTERVAL_S]
