"""Nodes whose machine runs a scheduler are managers, and stay so while it is away for a while."""

import asyncio
from dataclasses import replace

import pytest

from dray.clock import ManualClock
from dray.cluster.node_messages import Hello
from dray.daemon.log import get_logger
from dray.model import StoreRevision
from dray.names import SchedulerId
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.roles import MANAGER_ROLE_GRACE_S, RoleTracker, sync_node_roles
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import LEADER_KEY, node_key
from dray.scheduler.store.core.records import AuthorityRecord, SchedulerRecord
from dray.scheduler.store.interface import Put, Txn
from tests.support.builders import EPOCH, a_node, a_snapshot, an_id, an_info, node_id
from tests.support.fakes.store import MemoryData, MemoryStore


def seen(*numbers):
    """Return what these nodes said."""
    observations = Observations(0.0)
    for number in numbers:
        observations.record_connected(Hello(an_info(number)), 0.0)
    return observations


def cluster(*nodes, schedulers=()):
    """Return a cluster of these nodes, with schedulers at these addresses."""
    records = {
        SchedulerId(an_id(number)): SchedulerRecord(SchedulerId(an_id(number)), address)
        for number, address in enumerate(schedulers, start=50)
    }
    return replace(a_snapshot(nodes=nodes), schedulers=records)


def names(records):
    """Return names and roles."""
    return {record.name: record.is_manager for record in records}


@pytest.mark.parametrize("address", ["127.0.0.2:7400", "n2:7400", "N2.example.org:7400"])
def test_a_node_matching_a_schedulers_address_or_name_becomes_a_manager(address):
    """It is known by its address, or by the node's name."""
    nodes = a_node(1), a_node(2), a_node(3)
    found = RoleTracker().find_role_changes(
        cluster(*nodes, schedulers=[address]), seen(1, 2, 3), 0.0
    )
    assert names(found) == {"n2": True}


@pytest.mark.parametrize("connected", [(), (1,)], ids=["manager away", "manager connected"])
def test_a_worker_does_not_become_a_manager_by_reporting_its_address(connected):
    """Unless it connects from there, as the replacement of a lost host does."""
    snapshot = cluster(a_node(1, is_manager=True), a_node(2), schedulers=["127.0.0.1:7400"])
    snapshot = replace(snapshot, authority=AuthorityRecord((), ()))
    observations = seen(*connected)
    observations.record_connected(Hello(replace(an_info(2), advertise_address="127.0.0.1")), 0.0)
    assert RoleTracker().find_role_changes(snapshot, observations, 0.0) == []
    changes = RoleTracker(lambda _: "127.0.0.1").find_role_changes(snapshot, observations, 0.0)
    assert names(changes) == {"n2": True}


def test_the_only_node_is_a_manager():
    """Wherever the scheduler is; as soon as there is another node, only with a scheduler."""
    roles = RoleTracker()
    assert names(roles.find_role_changes(cluster(a_node(1)), seen(1), 0.0)) == {"n1": True}
    two = cluster(a_node(1, is_manager=True), a_node(2), schedulers=["127.0.0.2:7400"])
    assert names(roles.find_role_changes(two, seen(1, 2), 1.0)) == {"n1": False, "n2": True}


def test_a_manager_keeps_its_role_during_a_scheduler_restart():
    """Its scheduler may restart as often as it likes; the time begins again with each."""
    roles, nodes = RoleTracker(), (a_node(1, is_manager=True), a_node(2))
    without, back = cluster(*nodes), cluster(*nodes, schedulers=["127.0.0.1:7400"])
    everybody = seen(1, 2)
    assert roles.find_role_changes(without, everybody, 0.0) == []
    assert roles.find_role_changes(without, everybody, MANAGER_ROLE_GRACE_S - 1) == []
    assert roles.find_role_changes(back, everybody, MANAGER_ROLE_GRACE_S) == []
    assert roles.find_role_changes(without, everybody, MANAGER_ROLE_GRACE_S + 1) == []
    assert roles.find_role_changes(without, everybody, 2 * MANAGER_ROLE_GRACE_S) == []
    assert names(roles.find_role_changes(without, everybody, 2 * MANAGER_ROLE_GRACE_S + 1)) == {
        "n1": False
    }


def test_an_unconnected_node_keeps_its_role():
    """A node that has not connected keeps its role, and an entry that is damaged is left alone."""
    roles, nodes = RoleTracker(), (a_node(1, is_manager=True), a_node(2))
    for now_s in (0.0, MANAGER_ROLE_GRACE_S):
        assert roles.find_role_changes(cluster(*nodes), seen(2), now_s) == []
    damaged = replace(
        cluster(*nodes, schedulers=["127.0.0.2:7400"]), damaged={node_key(node_id(2)): "cut off"}
    )
    assert roles.find_role_changes(damaged, seen(1, 2), MANAGER_ROLE_GRACE_S) == []


@pytest.mark.parametrize("leads", [True, False])
async def test_only_the_leader_writes_roles(leads):
    """A deposed one, whose key is gone or another's, changes nothing."""
    clock = ManualClock()
    store = MemoryStore(MemoryData(clock.monotonic_s))
    record, key = a_node(1), node_key(node_id(1))
    await store.commit(Txn((), (Put(LEADER_KEY, b"me"), Put(key, encode(record)))))
    item = (await store.get(key)).item
    assert item is not None
    written = item.mod_revision
    epoch = replace(EPOCH, create_revision=written if leads else written - 1)
    snapshot = replace(cluster(record), mod_revisions={key: StoreRevision(written)})
    log = get_logger("nodes")
    streams = NodeStreams(epoch, clock=clock, log=log, registered=frozenset)
    streams.observations.record_connected(Hello(an_info(1)), 0.0)
    task = asyncio.create_task(sync_node_roles(store, lambda: snapshot, streams, clock, log))
    await clock.advance(2.0)
    task.cancel()
    await asyncio.wait({task})
    item = (await store.get(key)).item
    assert item is not None
    assert decode_as(item, type(record)).is_manager is leads
