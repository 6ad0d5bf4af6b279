"""The scale hook receives node recommendations, and its result becomes an event."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace

import pytest

from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.model import ClusterRecord, EventLevel
from dray.scheduler.features.rebalancing.on_scale_hook import OnScaleHook
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import CLUSTER_KEY, event_key
from dray.scheduler.store.core.records import EventBatch
from dray.scheduler.store.interface import Compare, CompareField, Put, Txn
from tests.support.builders import CLUSTER_ID, a_record, a_slot, a_snapshot
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.store import MemoryData, MemoryStore


class Minute(SystemClock):
    """A clock on which a minute passes at once, and then nothing more."""

    def __init__(self):
        self.passed_s = 0.0
        self.is_over = asyncio.Event()

    def monotonic_s(self):
        """Return how much has passed."""
        return self.passed_s

    async def sleep(self, duration_s):
        """Let it pass."""
        if self.passed_s >= 60.0:
            self.is_over.set()
            await asyncio.Event().wait()
        self.passed_s += duration_s


@pytest.mark.parametrize(
    ("script", "level", "text"),
    [
        ("cat >$0", EventLevel.INFO, "more nodes recommended"),
        ("cat >$0; echo no money >&2; exit 3", EventLevel.WARNING, "no money"),
    ],
)
async def test_the_scale_hook_gets_a_recommendation_and_its_result_is_an_event(
    tmp_path, script, level, text
):
    """It is told once while tasks wait, and its failure stops nobody."""
    path = tmp_path / "wish.json"
    clock = Minute()
    store = MemoryStore(MemoryData(clock.monotonic_s))
    made = await store.commit(Txn((), (Put(CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),)))
    snapshot = a_snapshot([a_record()])
    snapshot.mod_revisions[CLUSTER_KEY] = made.revision  # type: ignore[index]
    hook = OnScaleHook(
        f"sh -c '{script}' {path}",
        Compare(CLUSTER_KEY, CompareField.MOD_REVISION, made.revision),
        store=store,
        mirror=SimpleNamespace(snapshot=snapshot),
        memory=lambda: LeaderState(
            ObservedState(), pending_reasons={a_slot(): reasons.NoSuitableNode("no node has room")}
        ),
        clock=clock,
        log=get_logger("test"),
    )
    running = asyncio.create_task(hook.run())
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await clock.is_over.wait()
    running.cancel()
    await asyncio.wait({running})
    wish = json.loads(await asyncio.to_thread(path.read_text))
    assert (wish["wish"], wish["services"][0]["service"]) == ("more", "shop/web")
    (event,) = decode_as((await store.get(event_key(0))).item, EventBatch).events
    assert event.level is level
    assert text in event.message
