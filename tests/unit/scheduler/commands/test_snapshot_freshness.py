"""Writes are drafted from a snapshot that is new enough, also when they are refused."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from dray.clock import ManualClock
from dray.errors import NotFound
from dray.model import StoreRevision
from dray.names import RequestId
from dray.scheduler.commands.commit import CommitLimits, Committer, WriteIntent
from dray.scheduler.commands.core.draft import Draft
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Put, Txn
from dray.views import ScaleServicesResponse
from tests.support.builders import CountingIds, a_snapshot
from tests.support.fakes.store import MemoryData, MemoryStore

INTENT = WriteIntent(RequestId("a" * 26), "ScaleServices", b"")


class Follower:
    """A view that is behind the store, and hears of nothing until it is waited for."""

    def __init__(self, revision: int, *, is_deaf: bool = False) -> None:
        self.snapshot = a_snapshot(revision=revision)
        self._is_deaf = is_deaf

    async def wait_changed(self, after: StoreRevision) -> Snapshot:
        """Nobody asks."""
        raise AssertionError(after)

    async def wait_revision(self, revision: StoreRevision) -> None:
        """See everything up to a revision, or nothing ever."""
        if self._is_deaf:
            await asyncio.Event().wait()
        self.snapshot = replace(self.snapshot, revision=revision)


async def a_store(writes: int) -> MemoryStore:
    """Return a store of that revision, written to by others."""
    store = MemoryStore(MemoryData(ManualClock().monotonic_s))
    for number in range(writes):
        await store.commit(Txn((), (Put("/dray/v1/x", bytes([number])),)))
    return store


@pytest.mark.parametrize(
    ("seen", "needs", "is_deaf", "drafts", "is_refused"),
    [
        pytest.param(1, 5, False, [1, 5], False, id="another scheduler wrote it a moment ago"),
        pytest.param(1, 9, False, [1, 5], True, id="it is not there in the newest view either"),
        pytest.param(5, 9, False, [5], True, id="the view is the newest"),
        pytest.param(1, 9, True, [1], True, id="others use the store: nothing more is heard"),
    ],
)
async def test_a_write_refused_on_a_stale_snapshot_is_retried_on_a_newer_one(
    seen: int, needs: int, is_deaf: bool, drafts: list[int], is_refused: bool
) -> None:
    """What a view lacks is no reason to refuse while the store is ahead of it."""
    store = await a_store(4)
    at = (await store.get("/dray/v1/x")).revision
    asked: list[int] = []
    offset = at - 5  # so that the table can speak of revision 5

    def draft_of(view: Snapshot) -> Draft:
        asked.append(view.revision - offset)
        if view.revision - offset < needs:
            raise NotFound("there is no project shop")
        return Draft((), (), view, ScaleServicesResponse())

    source: Any = Follower(seen + offset, is_deaf=is_deaf)
    limits = CommitLimits(catch_up_before_refusal_s=0.01)
    commits = Committer(store, source, clock=ManualClock(), ids=CountingIds(), limits=limits)
    if is_refused:
        with pytest.raises(NotFound, match="no project shop"):
            await commits.write(INTENT, draft_of)
    else:
        await commits.write(INTENT, draft_of)
    assert asked == drafts
