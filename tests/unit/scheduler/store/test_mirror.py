"""The copy in memory holds exactly what the store holds, whatever happens to the store."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from dray.clock import ManualClock, SystemClock
from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition, Unavailable
from dray.model import (
    Assignment,
    Autoscale,
    Availability,
    ClusterRecord,
    Epoch,
    ServiceExtensions,
    StoreRevision,
)
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import DamagedValue, encode
from dray.scheduler.store.core.records import LeaderRecord, ScalingVerdict
from dray.scheduler.store.interface import Committed, Delete, Operation, Put, Txn
from dray.scheduler.store.mirror import StoreCache
from tests.support.builders import (
    CLUSTER_ID,
    a_key,
    a_node,
    a_record,
    a_service,
    a_task,
    an_id,
    node_id,
)
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.store import MemoryData, MemoryStore

CLUSTER = Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID)))


class StoreWriter:
    """A store in memory, and writes to it."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.data = MemoryData(self.clock.monotonic_s)
        self.writer = MemoryStore(self.data)
        self.store = MemoryStore(self.data)
        self.mirror = self.new_mirror()

    def new_mirror(self) -> StoreCache:
        """Return an empty mirror of the store."""
        return StoreCache(
            self.store, clock=SystemClock(), rng=random.Random(1), log=get_logger(__name__)
        )

    async def write(self, *operations: Operation) -> StoreRevision:
        """Commit, and return the revision."""
        outcome = await self.writer.commit(Txn((), operations))
        assert isinstance(outcome, Committed)
        return outcome.revision

    @asynccontextmanager
    async def mirrored(self) -> AsyncIterator[StoreCache]:
        """Make the cluster, and run the mirror."""
        await self.write(CLUSTER)
        running = asyncio.create_task(self.mirror.run())
        try:
            async with asyncio.timeout(HANG_TIMEOUT_S):
                await self.mirror.wait_changed(StoreRevision(0))
                yield self.mirror
        finally:
            running.cancel()
            await asyncio.wait({running})


async def test_every_change_is_in_the_next_snapshot() -> None:
    """What was committed at a revision is in the snapshot once the mirror is there; deletes too."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        node, record = a_node(1), a_record()
        await world.write(Put(keys.node_key(node.node_id), encode(node)))
        revision = await world.write(Put(keys.service_key(a_key()), encode(record)))
        await mirror.wait_revision(revision)
        before = mirror.snapshot
        assert before.nodes == {node.node_id: node}
        assert before.services == {a_key(): record}
        assert before.mod_revisions[keys.service_key(a_key())] == revision

        revision = await world.write(Delete(keys.node_key(node.node_id)))
        await mirror.wait_revision(revision)
        assert mirror.snapshot.nodes == {}
        assert before.nodes == {node.node_id: node}, "a snapshot changed after it was taken"


async def test_a_snapshot_without_changes_is_the_same_object() -> None:
    """Taking a snapshot costs nothing while nothing has changed."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        assert mirror.snapshot is mirror.snapshot


async def test_assignments_carry_the_revision_of_their_key() -> None:
    """The mod revision of an assignment is what the next write of it compares."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        stored = Assignment(CLUSTER_ID, node_id(1), Epoch(1, 1), StoreRevision(0), (a_task(5),))
        revision = await world.write(Put(keys.assignment_key(node_id(1)), encode(stored)))
        await mirror.wait_revision(revision)
        assert mirror.snapshot.assignments[node_id(1)].mod_revision == revision


async def test_the_snapshots_leader_follows_the_creation_and_deletion_of_the_leader_key() -> None:
    """The leader's record comes with the create revision of its key, and goes with it."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        record = LeaderRecord(an_id(9), CLUSTER_ID, 1, "127.0.0.1:7400")  # type: ignore[arg-type]
        created = await world.write(Put(keys.LEADER_KEY, encode(record)))
        await mirror.wait_revision(created)
        leader = mirror.snapshot.leader
        assert leader is not None
        assert (leader.record, leader.create_revision) == (record, created)
        await mirror.wait_revision(await world.write(Delete(keys.LEADER_KEY)))
        assert mirror.snapshot.leader is None


async def test_the_mirror_ignores_unknown_keys() -> None:
    """A key that nobody here knows changes the revision and nothing else."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        revision = await world.write(Put("/dray/v1/wonders/1", b"\xff"))
        await mirror.wait_revision(revision)
        assert "/dray/v1/wonders/1" not in mirror.snapshot.mod_revisions


async def test_reading_the_mirror_before_its_first_listing_raises_unavailable() -> None:
    """A mirror that has not read anything says so, rather than showing an empty cluster."""
    with pytest.raises(Unavailable, match="not read the store"):
        _ = StoreWriter().mirror.snapshot


async def test_a_store_without_a_cluster_record_fails_with_a_dray_init_hint() -> None:
    """Without a cluster record the loop ends with what to do."""
    with pytest.raises(FailedPrecondition, match="dray init"):
        await StoreWriter().mirror.run()


async def test_schedulers_exit_when_their_cluster_migrates() -> None:
    """The one that follows, at once, and one that starts later; both say where to look."""
    world = StoreWriter()
    await world.write(CLUSTER)
    running = asyncio.create_task(world.mirror.run())
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await world.mirror.wait_changed(StoreRevision(0))
        await world.write(Delete(keys.CLUSTER_KEY), Put(keys.MIGRATED_MARKER_KEY, CLUSTER.value))
        with pytest.raises(FailedPrecondition, match="uses certificates now"):
            await running
    with pytest.raises(Unavailable):
        world.mirror.snapshot  # noqa: B018
    with pytest.raises(FailedPrecondition, match="uses certificates now"):
        await world.new_mirror().run()


async def test_an_undecodable_value_is_listed_as_damaged_until_it_is_rewritten() -> None:
    """It is in no table but that of the damaged; the next readable one mends it."""
    world = StoreWriter()
    key = keys.service_key(a_key())
    async with world.mirrored() as mirror:
        await world.write(Put(key, encode(a_record())), Put(keys.service_key(a_key("db")), b"\xff"))
        revision = await world.write(Put(key, b"\xff"))
        await mirror.wait_revision(revision)
        snapshot = mirror.snapshot
        assert snapshot.services == {}
        assert snapshot.mod_revisions[key] == revision
        assert set(snapshot.damaged) == {key, keys.service_key(a_key("db"))}
        assert key in snapshot.damaged[key]
        deleted = Delete(keys.service_key(a_key("db")))
        await mirror.wait_revision(await world.write(Put(key, encode(a_record())), deleted))
        assert mirror.snapshot.services == {a_key(): a_record()}
        assert mirror.snapshot.damaged == {}


async def test_a_node_with_a_damaged_record_appears_as_paused_instead_of_removed() -> None:
    """Its name and subnet are known from their own keys, and nothing new is placed there."""
    world = StoreWriter()
    node = a_node(1)
    entry = keys.node_key(node.node_id)
    owner = node.node_id.encode()
    await world.write(Put(entry, b"\xff"), Put(keys.node_name_key("n1"), owner))
    await world.write(Put(keys.subnet_key(3), owner))
    async with world.mirrored() as mirror:
        (found,) = mirror.snapshot.nodes.values()
        assert (found.node_id, found.name, found.subnet) == (node.node_id, "n1", "10.192.6.0/23")
        assert found.availability is Availability.PAUSE
        assert entry in mirror.snapshot.damaged
        await mirror.wait_revision(await world.write(Put(entry, encode(node))))
        assert mirror.snapshot.nodes == {node.node_id: node}


async def test_an_unreadable_cluster_record_is_fatal() -> None:
    """The one record that nothing can be done without ends the loop, with its key."""
    world = StoreWriter()
    await world.write(Put(keys.CLUSTER_KEY, b"\xff"))
    with pytest.raises(DamagedValue, match=keys.CLUSTER_KEY):
        await world.mirror.run()


async def test_an_assignment_stored_under_another_nodes_key_is_listed_as_damaged() -> None:
    """A key that holds what belongs to another key is damage."""
    world = StoreWriter()
    key = keys.assignment_key(node_id(1))
    stored = Assignment(CLUSTER_ID, node_id(2), Epoch(1, 1), StoreRevision(0))
    await world.write(Put(key, encode(stored)), Put(keys.assignment_key(node_id(3)), b"junk"))
    async with world.mirrored() as mirror:
        assert mirror.snapshot.assignments == {}
        assert node_id(2) in mirror.snapshot.damaged[key]
        assert len(mirror.snapshot.damaged) == 2


async def test_the_mirror_catches_up_after_missing_compacted_revisions() -> None:
    """A mirror that was away while history was forgotten catches up by listing."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        world.store.is_cut_off = True
        for number in range(1, 5):
            node = a_node(number)
            revision = await world.write(Put(keys.node_key(node.node_id), encode(node)))
        await world.writer.compact(revision)
        world.store.is_cut_off = False
        await mirror.wait_revision(revision)
        assert len(mirror.snapshot.nodes) == 4


async def test_the_mirror_reloads_after_the_store_is_restored() -> None:
    """A reply with a lower revision throws the copy away; what the older store holds comes back."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        backup = world.data.backup()
        node = a_node(1)
        revision = await world.write(Put(keys.node_key(node.node_id), encode(node)))
        await mirror.wait_revision(revision)
        world.data.restore(backup)
        older = (await world.writer.get(keys.CLUSTER_KEY)).revision
        assert older < revision
        mirror.check_for_restore(older, before=revision)
        assert mirror.revision == 0
        assert (await mirror.wait_changed(StoreRevision(0))).revision == older
        assert mirror.snapshot.nodes == {}
        revision = await world.write(Put(keys.node_key(node.node_id), encode(node)))
        await mirror.wait_revision(revision)
        assert mirror.snapshot.nodes == {node.node_id: node}


async def test_a_write_response_older_than_the_mirror_is_not_taken_for_a_restore() -> None:
    """The watch may show what was written during a call before the call's own reply is there."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        before = mirror.revision
        replied = await world.write(Put(keys.node_key(node_id(1)), encode(a_node(1))))
        later = await world.write(Put(keys.node_key(node_id(2)), encode(a_node(2))))
        await mirror.wait_revision(later)
        mirror.check_for_restore(replied, before)
        assert mirror.revision == later


async def test_an_expected_assignment_write_is_reused_without_decoding() -> None:
    """The writer's own value comes back with the revision of its key; another one is read."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        stored = Assignment(CLUSTER_ID, node_id(1), Epoch(1, 1), StoreRevision(0), (a_task(5),))
        key = keys.assignment_key(node_id(1))
        mirror.expect_assignment_write(key, encode(stored), stored)
        revision = await world.write(Put(key, encode(stored)))
        await mirror.wait_revision(revision)
        found = mirror.snapshot.assignments[node_id(1)]
        assert found.mod_revision == revision
        assert found.tasks is stored.tasks
        other = Assignment(CLUSTER_ID, node_id(1), Epoch(1, 2), StoreRevision(0))
        mirror.expect_assignment_write(key, encode(stored), stored)
        await mirror.wait_revision(await world.write(Put(key, encode(other))))
        assert mirror.snapshot.assignments[node_id(1)].epoch == Epoch(1, 2)


async def test_autoscaled_replicas_apply_only_to_their_service_revision() -> None:
    """Until the decision goes, or a newer revision comes with a number of its own."""
    world, scaled = StoreWriter(), ServiceExtensions(autoscale=Autoscale(1, 9, 50))
    key, found = keys.scaling_key(a_key()), []
    first, second = (
        a_record(a_service(replicas=number, dray=scaled), revision=number) for number in (2, 3)
    )
    steps: list[Operation] = [
        Put(key, encode(ScalingVerdict(a_key(), first.revision, 7))),
        Put(keys.service_key(a_key()), encode(first)),
        Delete(key),
        Put(key, encode(ScalingVerdict(a_key(), first.revision, 5))),
        Put(keys.service_key(a_key()), encode(second)),
        Delete(keys.service_key(a_key())),
    ]
    async with world.mirrored() as mirror:
        for step in steps:
            await mirror.wait_revision(await world.write(step))
            record = mirror.snapshot.services.get(a_key())
            found.append(record and record.spec.mode.replicas)
    assert found == [None, 7, 2, 5, 3, None]


async def test_a_waiter_wakes_on_a_store_change_or_timeout() -> None:
    """A change after a quiet time is looked at at once, and many changes at most so often."""
    world = StoreWriter()
    async with world.mirrored() as mirror:
        clock, seen = ManualClock(), mirror.revision
        resting = asyncio.create_task(mirror.sleep_until_next_poll(seen, clock, 1.0, 10.0))
        await clock.advance(5.0)
        assert not resting.done()
        await mirror.wait_revision(await world.write(Put(keys.node_key(node_id(1)), b"")))
        await resting
        resting = asyncio.create_task(mirror.sleep_until_next_poll(seen, clock, 1.0, 10.0))
        await clock.advance(0.5)
        assert not resting.done()
        await clock.advance(0.5)
        await resting
        resting = asyncio.create_task(
            mirror.sleep_until_next_poll(mirror.revision, clock, 1.0, 10.0)
        )
        await clock.advance(10.0)
        await resting
