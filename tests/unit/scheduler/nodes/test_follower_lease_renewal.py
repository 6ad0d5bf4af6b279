"""Any manager renews a singleton's lease, and the leader starts no second task meanwhile."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock
from dray.cluster.node_messages import GRANT_S, GrantClaim, GrantRequest
from dray.errors import Unavailable
from dray.scheduler.nodes.lease_granter import (
    SingletonLeaseGranter,
    list_deputy_leases,
    renew_as_deputy,
)
from dray.scheduler.store.core.keys import LEADER_KEY
from dray.scheduler.store.core.snapshot import Leader
from dray.scheduler.store.interface import Compare, CompareField, Put, Txn
from tests.support.builders import a_slot, a_task, node_id, task_id
from tests.support.fakes.store import MemoryData, MemoryStore

TASK = a_task(1, a_slot())
HELD = GrantClaim(TASK.task_id, TASK.slot, is_held=True)


async def create_cluster(clock, *, has_leader=True):
    """Return a store, and a deputy's snapshot of it."""
    store, leader = MemoryStore(MemoryData(clock.monotonic_s)), None
    if has_leader:
        written = await store.commit(Txn((), (Put(LEADER_KEY, b""),)))
        record = SimpleNamespace(sole_lease=0)
        leader = Leader(record, written.revision, written.revision)
    assignments = {node_id(1): SimpleNamespace(tasks=(TASK,))}
    return store, SimpleNamespace(leader=leader, assignments=assignments)


async def ask_leader(store, snapshot, clock, claim):
    """Return how long a leader whose own leases have all expired lets a claim wait."""
    observations = SimpleNamespace(record_lease_granted=lambda *_: None)
    granter = SingletonLeaseGranter(observations, clock.monotonic_s() - 100, clock)
    fence = Compare(LEADER_KEY, CompareField.CREATE_REVISION, snapshot.leader.create_revision)
    replies, running = asyncio.Queue(), asyncio.create_task(granter.run(store, fence))
    request = GrantRequest(1, is_complete=True, claims=(claim,))
    granter.enqueue_request(node_id(2), SimpleNamespace(put=replies.put_nowait), request)
    (grant,) = (await replies.get()).grants
    running.cancel()
    await asyncio.wait({running})
    return grant.wait_s


async def test_a_successor_waits_until_a_follower_renewed_lease_expires():
    """The same task, and other slots, do not wait."""
    clock = ManualClock()
    store, snapshot = await create_cluster(clock)
    (grant,) = (await renew_as_deputy(store, snapshot, node_id(1), [HELD])).grants
    assert (grant.task_id, grant.wait_s) == (TASK.task_id, 0)
    successor = GrantClaim(task_id(2), TASK.slot)
    await clock.advance(GRANT_S + 1)
    assert await ask_leader(store, snapshot, clock, successor)
    assert not await ask_leader(store, snapshot, clock, replace(HELD, is_held=False))
    assert not await ask_leader(store, snapshot, clock, GrantClaim(task_id(3), a_slot(2)))
    await clock.advance(2)
    assert not await ask_leader(store, snapshot, clock, successor)


async def test_a_successor_waits_while_follower_leases_cannot_be_read(monkeypatch):
    """A held lease is still renewed."""

    async def fail(_):
        raise Unavailable("etcd does not respond")

    clock = ManualClock()
    store, snapshot = await create_cluster(clock)
    monkeypatch.setattr(store, "list", fail)
    assert await ask_leader(store, snapshot, clock, GrantClaim(task_id(2), TASK.slot))
    assert not await ask_leader(store, snapshot, clock, HELD)


async def test_a_follower_renews_a_singleton_lease_while_there_is_no_leader():
    """The next leader waits for it anyway."""
    store, snapshot = await create_cluster(ManualClock(), has_leader=False)
    await renew_as_deputy(store, snapshot, node_id(1), [HELD])
    assert await list_deputy_leases(store) == [HELD]


@pytest.mark.parametrize("cause", ["new leader", "sole", "now sole", "stopped", "moved", "expired"])
async def test_a_refused_follower_renewal_leaves_no_key(cause):
    """It leaves no key behind."""
    store, snapshot = await create_cluster(ManualClock())
    snapshot.leader.record.sole_lease = 7 if cause == "sole" else 0
    if cause == "now sole":
        await store.commit(Txn((), (Put(LEADER_KEY, b"on another lease"),)))
    snapshot.leader = None if cause == "new leader" else snapshot.leader
    snapshot.assignments[node_id(1)].tasks = (replace(TASK, stop=cause == "stopped"),)
    claim = replace(HELD, is_held=cause != "expired")
    with pytest.raises(Unavailable):
        await renew_as_deputy(store, snapshot, node_id(2 if cause == "moved" else 1), [claim])
    assert not await list_deputy_leases(store)
