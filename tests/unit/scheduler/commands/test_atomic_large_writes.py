"""A change of any size is seen whole or not at all, whenever its writer dies."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import pytest

from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.errors import ResourceExhausted
from dray.model import ClusterRecord, EnvVar, ProjectSpec, ServiceSpec, StoreRevision
from dray.names import RequestId
from dray.scheduler.commands.commit import Committer, WriteIntent
from dray.scheduler.commands.core import projects as writes
from dray.scheduler.commands.core import transaction
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Conflict, Put, Txn
from dray.scheduler.store.mirror import StoreCache
from dray.views import ApplyProjectResponse
from tests.support.builders import CLUSTER_ID, CountingIds, a_service, an_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.store import MemoryData, MemoryStore

SERVICES = 64  # with their older revisions more than one transaction has keys for
DATA_BYTES = 9_000  # of each service: together more than a transaction is given of them
Asked = Callable[[Snapshot, WriteContext], Draft]


class Killed(Exception):
    """The process is gone."""


class MortalStore(MemoryStore):
    """A client whose process dies at one of its commits, before or after that is applied."""

    def __init__(self, data: MemoryData, lives: int, *, is_applied: bool) -> None:
        super().__init__(data)
        self.lives = lives
        self.is_applied = is_applied

    async def commit(self, txn: Txn) -> Committed | Conflict:
        """Apply a transaction, if there is life left."""
        self.lives -= 1
        if self.lives > 0:
            return await super().commit(txn)
        if self.lives == 0 and self.is_applied:
            await super().commit(txn)
        raise Killed


@dataclass
class WatchedStore:
    """A store, and whatever a reader has seen of the project's services."""

    data: MemoryData = field(default_factory=lambda: MemoryData(SystemClock().monotonic_s))
    seen: list[frozenset[str]] = field(default_factory=list)
    calls: int = 0

    @asynccontextmanager
    async def mirrored(self) -> AsyncIterator[StoreCache]:
        """Run a mirror that starts from what is stored."""
        mirror = StoreCache(
            MemoryStore(self.data),
            clock=SystemClock(),
            rng=random.Random(1),
            log=get_logger(__name__),
        )
        running = [asyncio.create_task(mirror.run()), asyncio.create_task(self._read(mirror))]
        try:
            async with asyncio.timeout(HANG_TIMEOUT_S):
                await mirror.wait_changed(StoreRevision(0))
                yield mirror
        finally:
            for each in running:
                each.cancel()
            await asyncio.wait(running)

    async def _read(self, mirror: StoreCache) -> None:
        """Remember each state of the project that differs from the one before."""
        revision = StoreRevision(0)
        while True:
            snapshot = await mirror.wait_changed(revision)
            revision = snapshot.revision
            state = _state(snapshot)
            if not self.seen or self.seen[-1] != state:
                self.seen.append(state)

    async def write(
        self, mirror: StoreCache, asked: Asked, store: MemoryStore | None = None
    ) -> None:
        """Carry out a write by a scheduler with that view."""
        self.calls += 1
        request_id = RequestId(an_id(self.calls))
        commits = Committer(
            store or MemoryStore(self.data),
            mirror,
            clock=SystemClock(),
            ids=CountingIds(1000 * self.calls),
        )
        call = WriteContext(request_id, float(self.calls), revisions_in_use=lambda _: set())

        def draft(view: Snapshot) -> Draft:
            return replace(asked(view, call), reply=ApplyProjectResponse())

        outcome = await commits.write(WriteIntent(request_id, "ApplyProject", b""), draft)
        await mirror.wait_revision(outcome.revision)
        while (snapshot := mirror.snapshot).pending:  # its staged part is still being carried out
            await mirror.wait_changed(snapshot.revision)


def _state(snapshot: Snapshot) -> frozenset[str]:
    """Return the services of the project, with their images, and whether they have their data."""
    return frozenset(
        f"{key.service} {record.spec.task.container.image.reference} "
        f"{len(record.spec.task.container.environment[0].value or '')}"
        for key, record in snapshot.services.items()
    )


def _service(number: int, image: str, data_bytes: int = DATA_BYTES) -> ServiceSpec:
    base = a_service(f"s{number:03}", image=image)
    data = (EnvVar("DATA", f"{number % 3}".ljust(data_bytes, "x")),)  # three, stored once each
    container = replace(base.task.container, environment=data)
    return replace(base, task=replace(base.task, container=container))


def _applying(image: str, first: int, count: int) -> Asked:
    services = tuple(_service(number, image) for number in range(first, first + count))
    wanted = writes.ApplyRequest(ProjectSpec("shop", services), remove_absent_services=True)
    return lambda snapshot, call: writes.apply_project(snapshot, wanted, call)


def _removing(snapshot: Snapshot, call: WriteContext) -> Draft:
    return writes.remove_project(snapshot, "shop", call, remove_volumes=False)


async def _made() -> WatchedStore:
    """Return a world with a project of many services."""
    world = WatchedStore()
    cluster = Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID)))
    await MemoryStore(world.data).commit(Txn((), (cluster,)))
    async with world.mirrored() as mirror:
        await world.write(mirror, _applying("a:1", 0, SERVICES))
    world.seen.clear()
    return world


@pytest.mark.slow
@pytest.mark.unmeasured
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("asked", [_applying("a:2", 30, SERVICES), _removing], ids=["up", "down"])
async def test_a_large_write_killed_at_any_step_leaves_either_the_old_or_the_new_state(
    asked: Asked, is_applied: bool
) -> None:
    """Readers that follow, and those that start, see one of the two; the next writer goes on."""
    lives = 0
    is_done = False
    outcomes = set()
    made = (await _made()).data.backup()
    while not is_done:
        lives += 1
        world = WatchedStore()
        world.data.restore(made)
        world.calls = lives
        async with world.mirrored() as mirror:
            old = _state(mirror.snapshot)
            store = MortalStore(world.data, lives, is_applied=is_applied)
            try:
                await world.write(mirror, asked, store)
                is_done = True
            except Killed:
                await mirror.wait_revision(world.data.revision)
            async with world.mirrored() as other:
                assert _state(other.snapshot) == _state(mirror.snapshot)
            outcomes.add(_state(mirror.snapshot) == old)
            states = set(world.seen)
            assert len(states) <= 2, "somebody has seen the change half done"

            following = _removing if asked is _removing else _applying("a:3", 0, SERVICES + 1)
            await world.write(mirror, following)
            after = _state(mirror.snapshot)
            assert len(after) == (0 if asked is _removing else SERVICES + 1)
            assert all(f" a:3 {DATA_BYTES}" in each for each in after)
            assert not mirror.snapshot.pending
        async with world.mirrored() as other:
            assert _state(other.snapshot) == after
    assert outcomes == {True, False}
    assert lives > 4, "it was no large change"


async def test_concurrent_writers_each_commit_atomically() -> None:
    """The one that comes second drafts again; nobody sees a mixture."""
    world = await _made()
    async with world.mirrored() as one, world.mirrored() as two:
        async with asyncio.TaskGroup() as group:
            group.create_task(world.write(one, _applying("b:1", 0, SERVICES)))
            group.create_task(world.write(two, _applying("c:1", 50, SERVICES + 9)))
        await one.wait_revision(two.revision)
        await two.wait_revision(one.revision)
        assert _state(one.snapshot) == _state(two.snapshot)
    images = [{each.split()[1] for each in state} for state in world.seen]
    assert all(len(each) <= 1 for each in images), "a mixture was seen"
    assert {len(state) for state in world.seen} <= {0, SERVICES, SERVICES + 9}


async def test_a_large_environment_is_stored_once() -> None:
    """Whatever services and revisions have it; a change of the image writes it no second time."""
    world = await _made()
    prefix = keys.prefix_of(keys.KeyKind.ENVIRONMENT, "shop")
    assert len(world.data.items(prefix)) == 3
    before = {item.mod_revision for item in world.data.items(prefix)}
    async with world.mirrored() as mirror:
        await world.write(mirror, _applying("a:2", 0, SERVICES))
        assert {item.mod_revision for item in world.data.items(prefix)} == before
        assert len(mirror.snapshot.revisions) == SERVICES
        one, other = list(mirror.snapshot.services.values())[0:4:3]
        assert one.spec.task.container.environment is other.spec.task.container.environment


@pytest.mark.slow
async def test_a_change_that_would_fill_etcd_is_refused_before_any_write() -> None:
    """Elections need room, too; and what was refused has written nothing."""
    world = await _made()
    async with world.mirrored() as mirror:
        world.data.quota_bytes = 2 * world.data.size_bytes
        before = world.data.revision
        large = tuple(_service(number, "a:2", 150_000 + number) for number in range(SERVICES))
        wanted = writes.ApplyRequest(ProjectSpec("shop", large))
        with pytest.raises(ResourceExhausted, match="bytes in etcd"):
            await world.write(mirror, lambda view, call: writes.apply_project(view, wanted, call))
        assert world.data.revision == before


@pytest.mark.slow
@pytest.mark.unmeasured
async def test_large_environments_of_old_revisions_are_pruned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """However often all of them change, the store holds those of few revisions."""
    monkeypatch.setattr(transaction, "REVISIONS_BYTES_MAX", 3 * SERVICES * DATA_BYTES)
    world = await _made()
    async with world.mirrored() as mirror:
        for number in range(6):
            changed = tuple(
                _service(each, "a:1", DATA_BYTES + number * 1_000 + each)
                for each in range(SERVICES)
            )
            wanted = writes.ApplyRequest(ProjectSpec("shop", changed))
            await world.write(mirror, partial(_apply, wanted))
        used = set(mirror.snapshot.environment_keys.values())
        assert len(used) <= 3 * SERVICES


def _apply(wanted: writes.ApplyRequest, snapshot: Snapshot, call: WriteContext) -> Draft:
    return writes.apply_project(snapshot, wanted, call)
