"""Replaced gossip keys go as soon as no node needs them, and not before."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.model import GossipKey, NodeCondition, StoreRevision
from dray.scheduler.features.cluster.core.nodes import GOSSIP_KEYS_MAX, rotate_gossip_key
from dray.scheduler.nodes.gossip_key_retirement import RETIREMENT_DELAY_S, retire_gossip_keys
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.keys import GOSSIP_KEYRING_KEY
from dray.scheduler.store.core.records import KeyringRecord
from dray.scheduler.store.interface import Put, Txn
from tests.support.builders import a_node, a_snapshot, node_id
from tests.support.fakes.store import MemoryData, MemoryStore

OLD = GossipKey(0, b"o" * 32, primary=True)
RING = (GossipKey(1, b"n" * 32, primary=True), replace(OLD, primary=False))


class Streams:
    """Nodes with a stream, and the conditions of all."""

    def __init__(self, **conditions):
        self.conditions = {node_id(int(name[1:])): each for name, each in conditions.items()}
        self.observations = self

    def connected_nodes(self):
        """Return the nodes with a stream."""
        return [key for key, each in self.conditions.items() if each is NodeCondition.READY]

    def observed(self):
        """Return what the leader knows."""
        nodes = {key: SimpleNamespace(condition=each) for key, each in self.conditions.items()}
        return SimpleNamespace(nodes=nodes)


async def ring_after(duration_s, streams):
    """Return the keys that are stored some time after a rotation."""
    clock = ManualClock()
    store = MemoryStore(MemoryData(clock.monotonic_s))
    await store.commit(Txn((), (Put(GOSSIP_KEYRING_KEY, b""),)))
    written = (await store.get(GOSSIP_KEYRING_KEY)).item
    assert written is not None
    revision = written.mod_revision
    snapshot = replace(
        a_snapshot(nodes=[a_node(1), a_node(2)]),
        keyring=RING,
        mod_revisions={GOSSIP_KEYRING_KEY: revision},
    )
    task = asyncio.create_task(
        retire_gossip_keys(store, lambda: snapshot, streams, clock, get_logger("nodes"))
    )
    await clock.advance(duration_s)
    task.cancel()
    await asyncio.wait({task})
    item = (await store.get(GOSSIP_KEYRING_KEY)).item
    assert item is not None
    return decode_as(item, KeyringRecord).keys if item.value else RING


@pytest.mark.parametrize("other", [NodeCondition.READY, NodeCondition.DOWN])
async def test_old_keys_retire_when_every_node_has_the_new_one(other):
    """A node that is down learns it when it connects."""
    streams = Streams(n1=NodeCondition.READY, n2=other)
    assert await ring_after(RETIREMENT_DELAY_S, streams) == RING
    assert await ring_after(RETIREMENT_DELAY_S + 2.0, streams) == RING[:1]


async def test_old_keys_stay_while_a_node_is_unreachable_or_has_not_been_seen():
    """Else they would take it for dead; also one that nobody has heard of yet."""
    for streams in (
        Streams(n1=NodeCondition.READY, n2=NodeCondition.UNREACHABLE),
        Streams(n1=NodeCondition.READY),
    ):
        assert await ring_after(100.0, streams) == RING


def test_rapid_rotations_keep_the_oldest_key_in_a_bounded_keyring():
    """Nodes learn of a ring within half a second, in which several may be removed."""
    snapshot = replace(
        a_snapshot(), keyring=(OLD,), mod_revisions={GOSSIP_KEYRING_KEY: StoreRevision(1)}
    )
    for number in range(1, 20):
        snapshot = rotate_gossip_key(snapshot, lambda size: b"x" * size).snapshot_after
        assert snapshot.keyring[0].key_id == number
        assert snapshot.keyring[-1] == replace(OLD, primary=False)
        assert len(snapshot.keyring) == min(number + 1, GOSSIP_KEYS_MAX)
