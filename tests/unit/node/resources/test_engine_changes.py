"""The leader learns of another engine, and hears nothing while it stays the same."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from dray.clock import ManualClock
from dray.node.resources.monitor import POLL_INTERVAL_S, report_engine_changes
from dray.node.runtime.interface import EngineInfo

ENGINE = EngineInfo(
    "28.5.2", "linux", "amd64", "/var/lib/docker", live_restore=True, cgroup_version=2
)


async def test_new_engine_labels_reconnect_once_but_a_live_restore_change_does_not() -> None:
    """A label counts, live-restore does not: faults tell of that."""
    clock, streams = ManualClock(), 0
    seen: list[EngineInfo | None] = [None]

    async def reconnect() -> None:
        nonlocal streams
        streams += 1

    task = asyncio.create_task(report_engine_changes(lambda: seen[0], reconnect, clock))
    told = []
    for engine in (
        None,
        ENGINE,
        replace(ENGINE, live_restore=False),
        replace(ENGINE, labels=(("storage", "nvme"),)),
    ):
        seen[0] = engine
        await clock.advance(2 * POLL_INTERVAL_S)
        told.append(streams)
    task.cancel()
    await asyncio.wait({task})
    assert told == [0, 1, 1, 2]
