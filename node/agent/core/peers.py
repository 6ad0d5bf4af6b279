"""Computes the node's overlay network configuration from the peers that gossip knows."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from dray.model import FactKey, FactView, MemberState, NodeRecord
from dray.names import NodeId
from dray.node.agent.core.identity import NodeConfig
from dray.node.interfaces import NetworkConfig, NetworkPeer, PublicKeys

__all__ = [
    "SUBNET_FACT_NAME",
    "build_network_config",
    "encode_subnet_fact",
    "has_other_members",
    "list_network_peers",
    "list_stored_peers_to_keep",
]

SUBNET_FACT_NAME: Final = "node:subnet"
"""Name of the fact with a node's subnets and WireGuard keys: "IPv4 [IPv6] [NUMBER=KEY]…".

It is one fact, so that no peer sees a restarted node without its keys and drops their session.
"""
_PUBLIC_KEY_PATTERN: Final = re.compile(r"(\d{1,18})=([A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=)")


def encode_subnet_fact(record: NodeRecord, public_keys: PublicKeys = ()) -> bytes:
    """Return the value of `SUBNET_FACT_NAME` for a node."""
    keys = (f"{number}={key}" for number, key in public_keys)
    return " ".join(filter(None, (record.subnet, record.subnet6, *keys))).encode("ascii")


def list_network_peers(view: FactView, own_node_id: NodeId) -> tuple[NetworkPeer, ...]:
    """Return all other nodes, sorted by node id, including unreachable ones.

    Nodes that have left and nodes without a known subnet are not among them.
    """
    peers = []
    for member in view.members():
        fact = view.fact(FactKey(member.node_id, SUBNET_FACT_NAME))
        if member.node_id == own_node_id or member.state is MemberState.LEFT:
            continue
        if fact is None or fact.value is None:
            continue
        words = fact.value.decode("ascii", "replace").split()
        subnet = next((word for word in words if ":" not in word), "")
        subnet6 = next((word for word in words if ":" in word), "")
        if subnet and member.address:
            matches = filter(None, map(_PUBLIC_KEY_PATTERN.fullmatch, words))
            keys = tuple((int(match[1]), match[2]) for match in matches)
            peers.append(NetworkPeer(member.node_id, member.address, subnet, subnet6, keys))
    return tuple(sorted(peers, key=lambda peer: peer.node_id))


def has_other_members(view: FactView) -> bool:
    """Return whether gossip knows a member besides this node."""
    return sum(1 for _ in view.members()) > 1


def list_stored_peers_to_keep(
    view: FactView, before: Iterable[NetworkPeer], removed: Collection[NodeId]
) -> tuple[NetworkPeer, ...]:
    """Return the stored peers about which gossip has no news yet after a start of the daemon.

    Their containers stay reachable meanwhile.

    Args:
        view: What gossip knows.
        before: The peers that the previous daemon had.
        removed: Nodes that an operator removed for good.
    """
    return tuple(
        peer for peer in before if peer.node_id not in removed and _is_unknown_to_gossip(view, peer)
    )


def _is_unknown_to_gossip(view: FactView, peer: NetworkPeer) -> bool:
    member = view.member(peer.node_id)
    if member is None:
        return True
    has_subnet = view.fact(FactKey(peer.node_id, SUBNET_FACT_NAME)) is not None
    return not has_subnet and member.state is not MemberState.LEFT


def build_network_config(
    config: NodeConfig,
    address: str,
    view: FactView,
    before: Iterable[NetworkPeer] = (),
    *,
    closed_ports: tuple[int, ...] = (),
    public_keys: PublicKeys = (),
) -> NetworkConfig:
    """Return the configuration of the node's network.

    Args:
        config: The node's configuration from the leader.
        address: Where peers reach the node.
        view: What gossip knows.
        before: The peers that the previous daemon had, until gossip knows all members.
        closed_ports: See `NetworkConfig`.
        public_keys: See `NetworkConfig`.
    """
    record, cluster = config.record, config.cluster
    gossiped = list_network_peers(view, record.node_id)
    subnets = {peer.subnet for peer in gossiped}
    kept = list_stored_peers_to_keep(view, before, config.removed_nodes)
    peers = (*gossiped, *(peer for peer in kept if peer.subnet not in subnets))
    return NetworkConfig(
        record.node_id,
        address,
        record.subnet,
        cluster.range_cidr,
        cluster.vip_range_cidr,
        record.subnet6,
        cluster.range6_cidr,
        _drop_keys_of_replaced_peers(sorted(peers, key=lambda peer: peer.node_id), view),
        closed_ports,
        cluster.encryption,
        public_keys,
    )


def _drop_keys_of_replaced_peers(
    peers: Collection[NetworkPeer], view: FactView
) -> tuple[NetworkPeer, ...]:
    """Leave the keys of an address to one node: a reinstalled host joins as a new node."""

    def rank(peer: NetworkPeer) -> tuple[bool, int]:
        member = view.member(peer.node_id)
        return (member.state is not MemberState.DEAD, member.life) if member else (False, 0)

    owners = {peer.address: peer for peer in sorted((p for p in peers if p.public_keys), key=rank)}
    return tuple(
        peer if owners.get(peer.address, peer) is peer else replace(peer, public_keys=())
        for peer in peers
    )
