"""The peers in the network's configuration, also before gossip knows them."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace

import pytest

from dray.cluster.mesh import derive_mesh_address
from dray.model import (
    ClusterRecord,
    Fact,
    FactKey,
    FactVersion,
    Member,
    MemberState,
    MeshEntry,
    MeshPeer,
    NetworkEncryption,
    NodeRecord,
    WireGuardKey,
)
from dray.names import NodeId, id_text
from dray.node.agent.core.identity import NodeConfig
from dray.node.agent.core.peers import (
    SUBNET_FACT_NAME,
    build_network_config,
    encode_subnet_fact,
    list_network_peers,
    list_stored_peers_to_keep,
)
from dray.node.agent.disk.disk_format import pack_config
from dray.node.gossip.core.facts.store import FactStore
from dray.node.interfaces import NetworkPeer
from tests.support.builders import a_node, a_snapshot

OWN, PEER, OTHER = (NodeId(id_text(number.to_bytes(16, "big"))) for number in (1, 2, 3))
BEFORE = (
    NetworkPeer(PEER, "10.0.0.2", "10.192.4.0/23"),
    NetworkPeer(OTHER, "10.0.0.3", "10.192.6.0/23"),
)


def heard(store: FactStore, node: NodeId, state: MemberState = MemberState.ALIVE) -> None:
    """Let the store hear of a member, and of nothing about it."""
    store.put_member(Member(node, "n", "10.0.0.2", 7401, 1, 0, state))


def test_stored_peers_stay_until_gossip_reports_them() -> None:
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


def test_stored_peers_that_left_or_were_removed_are_dropped() -> None:
    """What is known to be gone is gone."""
    store = FactStore()
    heard(store, PEER, MemberState.LEFT)
    assert list_stored_peers_to_keep(store.view(), BEFORE, (OTHER,)) == ()


def test_of_two_peers_at_one_address_only_the_alive_one_gets_wireguard_keys() -> None:
    """A reinstalled host. A malformed key is left out, since it would reach `wg`."""
    store, key = FactStore(), "A" * 43 + "="
    for node, state, subnet in (
        (PEER, MemberState.ALIVE, "10.192.4.0/23"),
        (OTHER, MemberState.DEAD, "10.192.6.0/23"),
    ):
        heard(store, node, state)
        value = encode_subnet_fact(NodeRecord(node, OWN, "n", subnet), ((1, key), (2, "[Peer]")))
        store.merge(Fact(FactKey(node, SUBNET_FACT_NAME), FactVersion(1, 1), value), 0.0)
    own = NodeConfig(ClusterRecord(OWN), NodeRecord(OWN, OWN, "own", "10.192.0.0/23"))
    peers = build_network_config(own, "10.0.0.1", store.view()).peers
    assert [(peer.subnet6, peer.public_keys) for peer in peers] == [("", ((1, key),)), ("", ())]


def build(address, *facts, mesh_peers=(), zones=()):
    """Return the network of a node in the zone dc1; a fact is (node, address, value)."""
    store = FactStore()
    for node, peer_address, value in facts:
        store.put_member(Member(node, "n", peer_address, 7401, 1, 0, MemberState.ALIVE))
        store.merge(Fact(FactKey(node, SUBNET_FACT_NAME), FactVersion(1, 1), value), 0.0)
    cluster = replace(a_snapshot([]).cluster, encryption=NetworkEncryption(plain_zones=zones))
    record = replace(a_node(1), node_id=OWN, labels=(("zone", "dc1"),))
    return build_network_config(
        NodeConfig(cluster, record, mesh_peers=mesh_peers), address, store.view()
    )


@pytest.mark.parametrize(("address", "key"), [("248.0.0.1", "L"), ("10.0.0.1", "G")])
def test_the_leaders_wireguard_key_wins_only_where_gossip_needs_the_tunnel(address, key):
    """Other pairs keep working when a key is replaced while there is no leader."""
    entry = MeshEntry("10.0.0.2", (WireGuardKey(1, "L" * 42 + "A="),))
    fact = (PEER, "10.0.0.2", b"10.192.4.0/23 1=" + b"G" * 42 + b"A=")
    (peer,) = build(address, fact, mesh_peers=(MeshPeer(PEER, "10.192.4.0/23", entry, True),)).peers
    assert (peer.is_relay, peer.public_keys[0][1][0]) == (True, key)


def test_an_ipv6_node_has_a_mesh_address_in_the_tunnel():
    """Its own address is its WireGuard endpoint."""
    config = build("2001:db8::1", (PEER, "2001:db8::2", b"10.192.4.0/23"))
    assert config.address == derive_mesh_address(OWN)
    assert [(peer.address, peer.hosts) for peer in config.peers] == [
        (derive_mesh_address(PEER), ("2001:db8::2",))
    ]


def test_a_peer_skips_encryption_only_in_the_same_zone_and_without_nat():
    """A node behind NAT never does."""
    facts = [
        (node, f"10.0.0.{number}", encode_subnet_fact(a_node(number), (), zone))
        for node, number, zone in ((PEER, 2, "dc1"), (OTHER, 3, "dc2"))
    ]
    peers = build("10.0.0.1", *facts, zones=("dc1", "dc2")).peers
    assert [peer.shares_plain_zone for peer in peers] == [True, False]
    for config in (build("10.0.0.1", *facts), build("248.0.0.1", *facts, zones=("dc1",))):
        assert not any(peer.shares_plain_zone for peer in config.peers)


def test_stored_mesh_peers_are_readable_in_a_fresh_process():
    """Unlike the daemon, it has not imported the converters of node messages."""
    peer = MeshPeer(PEER, "10.192.4.0/23", MeshEntry("10.0.0.2"), True)
    config = NodeConfig(a_snapshot([]).cluster, a_node(1), mesh_peers=(peer,))
    program = (
        "import sys; from dray.node.agent.disk.disk_format import unpack_config; "
        "print(unpack_config(sys.stdin.buffer.read()).mesh_peers[0].subnet)"
    )
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, input=pack_config(config), capture_output=True, check=True)
    assert done.stdout == b"10.192.4.0/23\n"
