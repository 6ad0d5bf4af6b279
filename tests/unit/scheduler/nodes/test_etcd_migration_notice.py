"""Every node learns where its cluster goes, and whether it is a manager there."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

from dray.addresses import HostPort
from dray.clock import ManualClock
from dray.cluster.node_messages import Rejoin
from dray.daemon.log import get_logger
from dray.scheduler.nodes.migration_notice import announce_migration
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import MIGRATION_TARGET_KEY
from dray.scheduler.store.core.records import MoveRecord, SchedulerRecord
from dray.scheduler.store.interface import Put, Txn
from tests.support.builders import a_node, a_snapshot, an_id, node_id
from tests.support.fakes.store import MemoryData, MemoryStore

HERE = HostPort("192.0.2.1", 7400)


class Streams:
    """Three nodes with a stream, on the machines 192.0.2.1 to .3."""

    def __init__(self):
        self.told = []
        self.observations = self

    def connected_nodes(self):
        """Return the nodes."""
        return [node_id(1), node_id(2), node_id(3)]

    def node_info(self, node):
        """Return where a node is."""
        return SimpleNamespace(
            advertise_address=f"192.0.2.{self.connected_nodes().index(node) + 1}"
        )

    def send_rejoin(self, node, message):
        """Take what a node is told."""
        self.told.append((node, message))
        return True


async def told(nodes, schedulers):
    """Return what the nodes are told, once the record has gone."""
    clock, streams = ManualClock(), Streams()
    store = MemoryStore(MemoryData(clock.monotonic_s))
    record = MoveRecord(str(HERE), "worker's", "manager's")
    await store.commit(Txn((), (Put(MIGRATION_TARGET_KEY, encode(record)),)))
    revision = (await store.get(MIGRATION_TARGET_KEY)).item.mod_revision
    snapshot = replace(
        a_snapshot(nodes=nodes),
        moving=record,
        schedulers={
            an_id(number): SchedulerRecord(an_id(number), address, "0.1.0")
            for number, address in enumerate(schedulers, 1)
        },
        mod_revisions={MIGRATION_TARGET_KEY: revision},
    )
    task = asyncio.create_task(
        announce_migration(store, lambda: snapshot, streams, clock, get_logger("nodes"))
    )
    await clock.advance(3.0)
    task.cancel()
    await asyncio.wait({task})
    assert (await store.get(MIGRATION_TARGET_KEY)).item is None
    return streams.told


async def test_each_node_gets_the_migration_notice_once():
    """The record goes when all were told; whoever runs `dray secure` waits for that.

    The machine on which it runs gets its settings from the command. Each message starts a
    `dray join`, so there is one however long the record stays. A manager may be known by its name.
    """
    assert await told([a_node(2), a_node(3)], [str(HERE), "N2.example.org:7400"]) == [
        (node_id(2), Rejoin(HERE, "manager's", is_manager=True)),
        (node_id(3), Rejoin(HERE, "worker's")),
    ]


async def test_a_manager_without_a_running_scheduler_is_told_to_rejoin_as_a_manager():
    """As a worker it would lose its scheduler for good."""
    assert await told([a_node(2, is_manager=True), a_node(3)], [str(HERE)]) == [
        (node_id(2), Rejoin(HERE, "manager's", is_manager=True)),
        (node_id(3), Rejoin(HERE, "worker's")),
    ]
