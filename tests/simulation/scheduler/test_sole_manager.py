"""A sole manager outlasts a stalled store, and never shares its lead with another scheduler."""

from __future__ import annotations

import asyncio
import json
import random
from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.cluster.node_messages import GrantClaim, GrantRequest
from dray.daemon.log import get_logger
from dray.errors import Unavailable
from dray.model import NO_EPOCH, ClusterRecord, StoreRevision
from dray.names import SchedulerId
from dray.scheduler.leader.election.driver import Candidate, Election
from dray.scheduler.leader.election.sole_lease import SOLE_LEASE_TTL_S, SoleLease
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.lease_granter import SingletonLeaseGranter
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import CLUSTER_KEY, DEPUTY_LEASES_PREFIX, LEADER_KEY
from dray.scheduler.store.core.records import LeaderRecord
from dray.scheduler.store.interface import Compare, CompareField, Put, Txn
from dray.scheduler.store.mirror import StoreCache
from tests.simulation.scheduler.virtual_time_loop import LoopClock, run_virtual
from tests.support.builders import CLUSTER_ID, a_slot, an_id, node_id, task_id
from tests.support.fakes.store import CommitFault, MemoryData, MemoryStore

LOG = get_logger(__name__)
TTL_S = 5
HELD = GrantClaim(task_id(1), a_slot(), is_held=True)
REQUEST = GrantRequest(1, True, (HELD,))


class NeverPaused:
    """The gate of a process that always runs."""

    is_paused, paused_at_s = False, 0.0

    async def __call__(self):
        """Return at once."""


class NoStateFile:
    """Remembers nothing."""

    highest_epoch = highest_store_position = NO_EPOCH

    async def remember(self, epoch, position):
        """Forget it."""


class Replies(list):
    """A node's stream."""

    put = list.append


class Manager:
    """A running scheduler: its election, its long lease, and its granter."""

    def __init__(self, world, number):
        self.clock, self.store = world.clock, MemoryStore(world.data)
        self.mirror = StoreCache(self.store, clock=self.clock, rng=random.Random(0), log=LOG)
        self.election = Election(
            Candidate(SchedulerId(an_id(number)), HostPort(f"m{number}", 7400), "0"),
            store=self.store,
            mirror=self.mirror,
            memory=NoStateFile(),
            ttl_s=TTL_S,
            clock=self.clock,
            log=LOG,
        )
        self.epochs, self.granter = [], None
        self.tasks = [
            asyncio.create_task(loop) for loop in (self.mirror.run(), self.election.run(self.lead))
        ]

    async def lead(self, term):
        """Run one term."""
        self.epochs.append(term.epoch)
        now_s = self.clock.monotonic_s()
        sole = SoleLease(term.epoch, self.election, self.store, self.mirror, self.clock, LOG)
        self.granter = SingletonLeaseGranter(Observations(now_s, ()), now_s, self.clock)
        granting = self.granter.run(self.store, term.fence, None, sole.is_valid)
        await asyncio.gather(sole.run(), granting)

    def request_lease(self, claim=HELD):
        """Ask for a singleton's lease; return the list that gets the reply."""
        replies = Replies()
        if self.granter is not None:
            self.granter.enqueue_request(node_id(1), replies, replace(REQUEST, claims=(claim,)))
        return replies

    async def stop(self):
        """Stop; with a store that is cut off, this is a crash."""
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)


class ClusterStore:
    """A store with a cluster."""

    def __init__(self, loop):
        self.clock, self.data = LoopClock(loop, NeverPaused()), MemoryData(loop.time)
        self.data.commit(Txn((), (Put(CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),)))

    async def start(self, number):
        """Start a scheduler, and let it settle."""
        manager = Manager(self, number)
        await asyncio.sleep(2)
        return manager

    @property
    def leader(self):
        """The stored leader."""
        return decode_as(self.data.item(LEADER_KEY), LeaderRecord)


def in_world(test):
    """Run an asynchronous scenario in virtual time."""
    run_virtual(lambda loop: test(ClusterStore(loop)))


async def list_granting(*managers):
    """Return the managers that grant a lease within a second."""
    replies = [manager.request_lease() for manager in managers]
    await asyncio.sleep(1)
    return [manager for manager, reply in zip(managers, replies, strict=True) if reply]


def test_a_sole_manager_keeps_leading_and_granting_leases_in_an_etcd_stall():
    """The term goes on during and after 100 s without a store, and ends in a longer stall."""

    async def scenario(world):
        manager = await world.start(1)
        for _ in range(2):
            manager.store.is_cut_off = True
            for _ in range(100):
                assert await list_granting(manager) == [manager]
            manager.store.is_cut_off = False
            await asyncio.sleep(20)
        assert len(manager.epochs) == 1
        manager.store.is_cut_off = True
        await asyncio.sleep(SOLE_LEASE_TTL_S)
        assert not manager.election.is_leading
        manager.store.is_cut_off = False
        await asyncio.sleep(2)
        assert len(manager.epochs) == 2

    in_world(scenario)


@pytest.mark.parametrize("has_deputy_lease", [False, True])
def test_a_new_singleton_gets_a_lease_in_an_etcd_stall_unless_an_old_one_exists(has_deputy_lease):
    """But not while a former manager's renewal of its predecessor's lease may last."""

    async def scenario(world):
        if has_deputy_lease:
            slot = HELD.slot
            rows = json.dumps([(slot.project, slot.service, slot.slot, HELD.task_id)])
            world.data.commit(Txn((), (Put(f"{DEPUTY_LEASES_PREFIX}1", rows.encode()),)))
        manager = await world.start(1)
        await asyncio.sleep(20)
        manager.store.is_cut_off = True
        replies = manager.request_lease(GrantClaim(task_id(2), HELD.slot))
        await asyncio.sleep(1)
        waits_s = [grant.wait_s for reply in replies for grant in reply.grants]
        assert (waits_s == [0]) is not has_deputy_lease

    in_world(scenario)


def test_a_new_scheduler_does_not_lead_while_an_isolated_leader_grants_leases():
    """Also if it revokes the short lease, as an older release does."""

    async def scenario(world):
        first = await world.start(1)
        first.store.is_cut_off = True
        second = await world.start(2)
        second.election.report_leader_dead(first.epochs[0].create_revision, "wrong proof")
        await second.store.revoke_lease(world.leader.lease)
        while not second.epochs:
            assert world.clock.monotonic_s() < SOLE_LEASE_TTL_S + TTL_S
            if await list_granting(first):
                assert not second.epochs
        assert await list_granting(first, second) == [second]

    in_world(scenario)


@pytest.mark.parametrize("fault", [None, CommitFault.LOST, CommitFault.UNANSWERED])
def test_adding_a_second_manager_restores_the_short_leader_lease_without_election(fault):
    """Failover is then as fast as ever, even if the move back had to be retried."""

    async def scenario(world):
        first = await world.start(1)
        assert world.leader.sole_lease
        if fault is not None:
            first.store.fail_next_commit(fault)
        second = await world.start(2)
        await asyncio.sleep(2 * SOLE_LEASE_TTL_S)
        assert (len(first.epochs), second.epochs, world.leader.sole_lease) == (1, [], 0)
        first.store.is_cut_off = True
        assert await list_granting(first) == []
        await asyncio.sleep(TTL_S + 2)
        assert await list_granting(first, second) == [second]

    in_world(scenario)


@pytest.mark.parametrize(("has_crashed", "successor"), [(True, 1), (False, 2)])
def test_a_successor_leads_at_once_after_a_sole_manager_restarts_or_stops(has_crashed, successor):
    """Its next process revokes the long lease, and so does a clean stop."""

    async def scenario(world):
        manager = await world.start(1)
        manager.store.is_cut_off = has_crashed
        await manager.stop()
        assert (await world.start(successor)).election.is_leading

    in_world(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("run", range(10))
def test_no_old_leader_grants_leases_after_a_later_term_has_begun(run):
    """Schedulers come, go, lose the store and its responses, and get wrong proofs of death."""

    async def scenario(world):
        rng, managers, grant_count = random.Random(run), [await world.start(1)], 0
        for _ in range(300):
            manager = rng.choice(managers)
            match rng.randrange(20):
                case 0 | 1:
                    manager.store.is_cut_off = not manager.store.is_cut_off
                case 2 | 3:
                    manager.store.fail_next_commit(rng.choice(list(CommitFault)))
                case 4 if item := world.data.item(LEADER_KEY):
                    manager.election.report_leader_dead(item.create_revision, "wrong proof")
                case 5 | 6 if len(managers) == 1:
                    managers.append(Manager(world, 2))
                case 5 | 6:
                    await managers.pop().stop()
            newest = max(epoch for manager in managers for epoch in manager.epochs)
            for granting in await list_granting(*managers):
                assert granting.epochs[-1] >= newest
                grant_count += 1
        assert grant_count

    in_world(scenario)


@pytest.mark.parametrize("is_deposed", [False, True])
def test_a_slow_read_verifies_leadership_when_etcd_commits_time_out(is_deposed):
    """Where every quick attempt times out, a read that takes 1.5 s decides."""

    class SlowStore(MemoryStore):
        async def commit(self, txn):
            await asyncio.sleep(7)
            raise Unavailable("every attempt timed out")

        async def get(self, key):
            await asyncio.sleep(1.5)
            return await super().get(key)

    async def scenario(world):
        revision = world.data.commit(Txn((), (Put(LEADER_KEY, b""),))).revision
        fence = Compare(LEADER_KEY, CompareField.CREATE_REVISION, revision)
        if is_deposed:
            fence = replace(fence, revision=StoreRevision(revision - 1))
        granter, replies = SingletonLeaseGranter(Observations(0, ()), 0, world.clock), Replies()
        running = asyncio.create_task(granter.run(SlowStore(world.data), fence))
        granter.enqueue_request(node_id(1), replies, REQUEST)
        await asyncio.wait({running}, timeout=3)
        assert bool(replies) is not is_deposed

    in_world(scenario)
