"""Runs, stops and keeps one task of a service that keeps its containers."""

from __future__ import annotations

import asyncio

from dray.model import (
    AttemptState,
)
from tests.support.clusters.node_agent import a_task, an_entry
from tests.support.deadlines import HANG_TIMEOUT_S

RUNNING = AttemptState.RUNNING
TASK = a_task()


def keeping(service="web", **changes):
    """Return the definition of a service that keeps its containers."""
    return an_entry(service, keeps_container=True, **changes)


async def run_first(rig, entry, parts=None):
    """Start the task, and return its container's id."""
    await rig.assign(TASK, entries=(entry,), parts=parts)
    return (await rig.reached(RUNNING)).container_id


async def stop_and_keep(rig, entry):
    """Stop the task and unassign it, as the leader does for `dray stop`."""
    await rig.assign(a_task(stop=True), entries=(entry,))
    await rig.reached(AttemptState.STOPPED)
    await rig.assign(kept=(TASK.task_id,))
    await rig.gone()


async def wait_for_engine(rig, holds):
    """Wait until a condition holds for the engine's containers."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not holds():
            await rig.engine.change()
