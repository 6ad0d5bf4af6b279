"""Which nodes a new node pings, and the messages about its address and connectivity."""

from __future__ import annotations

from dray.host.core.reachability import (
    PINGED_PEERS_MAX,
    describe_public_address,
    explain_missing_link,
    select_peers,
)
from dray.machine.core.ranges import HostRoute
from dray.names import NodeId
from dray.node.interfaces import NetworkConfig, NetworkPeer

PEERS = tuple(
    NetworkPeer(NodeId(f"n{number}"), f"10.0.0.{number}", f"10.192.{2 * number}.0/23")
    for number in range(1, 21)
)
CONFIG = NetworkConfig(
    NodeId("n1"), "10.0.0.1", "10.192.2.0/23", "10.192.0.0/11", "10.224.0.0/16", peers=PEERS
)


def test_only_other_nodes_behind_the_tunnel_are_pinged() -> None:
    """Managers come first, and a large cluster gets no more pings than a small one."""
    routes = [HostRoute(peer.subnet, "dray-vx") for peer in PEERS]
    selected = select_peers(CONFIG, routes, {"10.0.0.20"})
    assert selected == [PEERS[-1], *PEERS[1:PINGED_PEERS_MAX]]
    assert select_peers(CONFIG, [HostRoute(PEERS[1].subnet, "eth0")], {"10.0.0.2"}) == []


def test_a_missing_link_hint_names_the_blocked_port_or_the_advertise_address() -> None:
    """That is the port of the stage that failed, or the address that leads to the managers."""
    tunnel = explain_missing_link("10.0.0.1", "10.0.0.1", PEERS[1:2], (), is_manager=False)
    assert "from 10.0.0.2" in tunnel.message
    assert ("4790" in tunnel.hint, "7401" in tunnel.hint) == (True, False)
    gossip = explain_missing_link("10.0.0.1", "", (), ("nft is missing",), is_manager=False)
    assert gossip.message.endswith("\nnft is missing")
    assert "7401" in gossip.hint
    for is_manager in (False, True):
        address = explain_missing_link("203.0.113.5", "10.0.0.1", (), (), is_manager=is_manager)
        assert address.hint.endswith("--advertise 10.0.0.1")
        assert ("dray leave" in address.hint) is is_manager


def test_advertising_a_public_address_suggests_the_hosts_private_one() -> None:
    """A host with only one kind of address has no better choice."""
    both = ("203.0.113.5", "10.0.0.2")
    assert "--advertise 10.0.0.2" in describe_public_address("203.0.113.5", both)
    assert describe_public_address("10.0.0.2", both) == ""
    assert describe_public_address("203.0.113.5", both[:1]) == ""
