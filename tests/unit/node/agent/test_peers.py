"""The peers in the network's configuration, also before gossip knows them."""

from __future__ import annotations

from dray.model import Fact, FactKey, FactVersion, Member, MemberState
from dray.names import NodeId, id_text
from dray.node.agent.core.peers import (
    SUBNET_FACT_NAME,
    list_network_peers,
    list_stored_peers_to_keep,
)
from dray.node.gossip.core.facts.store import FactStore
from dray.node.interfaces import NetworkPeer

OWN, PEER, OTHER = (NodeId(id_text(number.to_bytes(16, "big"))) for number in (1, 2, 3))
BEFORE = (
    NetworkPeer(PEER, "10.0.0.2", "10.192.4.0/23"),
    NetworkPeer(OTHER, "10.0.0.3", "10.192.6.0/23"),
)


def heard(store: FactStore, node: NodeId, state: MemberState = MemberState.ALIVE) -> None:
    """Let the store hear of a member, and of nothing about it."""
    store.put_member(Member(node, "n", "10.0.0.2", 7401, 1, 0, state))


def test_peers_of_an_earlier_life_stay_until_gossip_tells_of_them() -> None:
    """Neither silence nor a member of which nothing else is known removes a peer."""
    store = FactStore()
    heard(store, OWN)
    assert list_stored_peers_to_keep(store.view(), BEFORE, ()) == BEFORE
    heard(store, PEER)
    assert list_stored_peers_to_keep(store.view(), BEFORE, ()) == BEFORE
    value = b"10.192.8.0/23"
    store.merge(Fact(FactKey(PEER, SUBNET_FACT_NAME), FactVersion(1, 1), value), 0.0)
    assert list_stored_peers_to_keep(store.view(), BEFORE, ()) == BEFORE[1:]
    assert [peer.subnet for peer in list_network_peers(store.view(), OWN)] == ["10.192.8.0/23"]


def test_peers_that_left_or_were_removed_are_not_remembered() -> None:
    """What is known to be gone is gone."""
    store = FactStore()
    heard(store, PEER, MemberState.LEFT)
    assert list_stored_peers_to_keep(store.view(), BEFORE, (OTHER,)) == ()
