"""Selects the nodes that a new node pings, and explains why none of them responds."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from dray.cluster.mesh import is_mesh_address
from dray.cluster.ports import GOSSIP_PORT
from dray.errors import FailedPrecondition
from dray.machine.core.ranges import HostRoute
from dray.model import NO_KEY
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.table.ruleset import TUNNEL_NAME
from dray.node.network.core.wireguard import describe_tunnel_ports

__all__ = ["explain_missing_link", "select_peers"]

PINGED_PEERS_MAX: Final = 8  # more than a cluster has managers


def select_peers(
    config: NetworkConfig, routes: Iterable[HostRoute], manager_addresses: Collection[str]
) -> list[NetworkPeer]:
    """Return some other nodes to which the tunnel has a route, managers first.

    Without that route, a ping would leave by the default route, and a stranger could respond.
    """
    routed = {route.destination for route in routes if route.device == TUNNEL_NAME}
    peers = [
        peer for peer in config.peers if peer.node_id != config.node_id and peer.subnet in routed
    ]
    peers.sort(key=lambda peer: peer.address not in manager_addresses)
    return peers[:PINGED_PEERS_MAX]


def explain_missing_link(
    address: str,
    source_address: str,
    peers: Sequence[NetworkPeer],
    faults: Sequence[str],
    *,
    is_manager: bool,
    key_number: int = NO_KEY,
) -> FailedPrecondition:
    """Return the error for a new node that reaches no other node through the tunnel.

    Args:
        address: The node's advertise address.
        source_address: The host's address towards the managers; empty if unknown.
        peers: The nodes that were pinged; none if gossip has found none.
        faults: The faults that the node reports.
        is_manager: Whether it has joined etcd, which has its address too.
        key_number: The key that its tunnel sends with.
    """
    ports = describe_tunnel_ports(key_number)
    if peers:
        addresses = ", ".join(peer.address for peer in peers)
        problem = f"gets no response through the tunnel from {addresses}"
        hint = f"open {ports} between all nodes, and run this command again"
    else:
        problem = "has no connection to any other node"
        hint = (
            f"check that the other nodes run, open TCP and UDP port {GOSSIP_PORT} and {ports} "
            "between all nodes, and run this command again"
        )
    if is_mesh_address(address):
        hint = f"open {ports} on the managers, and run this command again"
    elif source_address not in ("", address):
        problem += f"; it reaches the managers from {source_address}"
        hint = (
            f"run {'`dray leave`, then ' if is_manager else ''}this command again with "
            f"--advertise {source_address}"
        )
    message = (
        f"this node is registered with the address {address}, but {problem}; its daemon is "
        "stopped, so that it gets no tasks"
    )
    return FailedPrecondition("\n".join((message, *faults)), hint=hint)
