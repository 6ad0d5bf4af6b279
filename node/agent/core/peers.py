"""Computes the node's overlay network configuration from the peers that gossip knows."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from dray.addresses import HostPort
from dray.cluster.mesh import derive_mesh_address, is_mesh_address
from dray.model import FactKey, FactView, MemberState, NodeRecord
from dray.names import NodeId
from dray.node.agent.core.identity import NodeConfig
from dray.node.interfaces import NetworkConfig, NetworkPeer, PublicKeys

SUBNET_FACT_NAME: Final = "node:subnet"
"""Name of the fact with a node's subnets and WireGuard keys: "IPv4 [IPv6] [NUMBER=KEY]… [ZONE]".

It is one fact, so that no peer sees a restarted node without its keys and drops their session. The
zone is there while the node accepts plain text inside it; see `_encode_plain_zone`. It may be
followed by `_RETURN_PATH_WORD`.
"""
_RETURN_PATH_WORD: Final = "returns"  # see `NetworkPeer.has_return_path`
_PUBLIC_KEY_PATTERN: Final = re.compile(r"(\d{1,18})=([A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=)")


def encode_subnet_fact(
    record: NodeRecord,
    public_keys: PublicKeys = (),
    plain_zone: str = "",
    *,
    has_return_path: bool = False,
) -> bytes:
    """Return the value of `SUBNET_FACT_NAME` for a node."""
    keys = (f"{number}={key}" for number, key in public_keys)
    words = [record.subnet, record.subnet6, *keys, _encode_plain_zone(plain_zone)]
    if has_return_path and record.subnet:  # otherwise peers would take the word for the subnet
        words.append(_RETURN_PATH_WORD)
    return " ".join(filter(None, words)).encode("ascii")


def _encode_plain_zone(zone: str) -> str:
    """Return a word without the characters that a label may have; empty for no zone."""
    return zone and f"plain={hashlib.sha256(zone.encode()).hexdigest()[:32]}"


def derive_tunnel_address(node_id: NodeId, address: str) -> str:
    """Return a node's end of the tunnel, which is IPv4, given its advertised address."""
    return derive_mesh_address(node_id) if ":" in address else address


def find_plain_zone(config: NodeConfig, address: str) -> str:
    """Return the node's zone if it accepts plain text inside it; otherwise empty."""
    zone, state = config.record.zone, config.cluster.encryption
    is_mesh = is_mesh_address(derive_tunnel_address(config.record.node_id, address))
    return zone if state and zone in state.accepted_plain_zones and not is_mesh else ""


def list_network_peers(
    view: FactView, own_node_id: NodeId, plain_zone: str = ""
) -> tuple[NetworkPeer, ...]:
    """Return all other nodes, sorted by node id, including unreachable ones.

    Nodes that have left and nodes without a known subnet are not among them.
    """
    zone_word = _encode_plain_zone(plain_zone)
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
            address = derive_tunnel_address(member.node_id, member.address)
            peers.append(
                NetworkPeer(
                    *(member.node_id, address, subnet, subnet6, _parse_keys(words)),
                    hosts=() if address == member.address else (member.address,),
                    shares_plain_zone=zone_word in words,
                    has_return_path=_RETURN_PATH_WORD in words,
                )
            )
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
        address: Where peers reach the node.
        before: The peers that the previous daemon had, until gossip knows all members.
        closed_ports: See `NetworkConfig`.
        public_keys: See `NetworkConfig`.
    """
    record, cluster = config.record, config.cluster
    plain_zone = find_plain_zone(config, address)
    address = derive_tunnel_address(record.node_id, address)
    gossiped = list_network_peers(view, record.node_id, plain_zone)
    subnets = {peer.subnet for peer in gossiped}
    kept = list_stored_peers_to_keep(view, before, config.removed_nodes)
    peers = (*gossiped, *(peer for peer in kept if peer.subnet not in subnets))
    peers = _add_introduced_peers(config, address, peers)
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
        any(peer.is_relay and peer.node_id == record.node_id for peer in config.mesh_peers),
        plain_zone,
    )


def _add_introduced_peers(
    config: NodeConfig, address: str, peers: Iterable[NetworkPeer]
) -> tuple[NetworkPeer, ...]:
    """Merge the leader's introductions; they win where gossip depends on them."""
    by_id = {
        peer.node_id: replace(peer, is_relay=False, hosts=()) if peer.is_relay else peer
        for peer in peers
    }
    for introduced in config.mesh_peers:
        node_id, entry = introduced.node_id, introduced.entry
        if node_id == config.record.node_id or node_id in config.removed_nodes:
            continue
        peer = by_id.get(node_id, NetworkPeer(node_id, entry.address, introduced.subnet))
        if node_id not in by_id or is_mesh_address(address) or is_mesh_address(entry.address):
            words = (f"{key.number}={key.public_key}" for key in entry.keys)
            keys = {**dict(peer.public_keys), **dict(_parse_keys(words))}
            peer = replace(peer, address=entry.address, public_keys=tuple(sorted(keys.items())))
        by_id[node_id] = replace(peer, is_relay=introduced.is_relay, hosts=introduced.hosts)
    return tuple(by_id.values())


def _parse_keys(words: Iterable[str]) -> PublicKeys:
    matches = filter(None, map(_PUBLIC_KEY_PATTERN.fullmatch, words))
    return tuple((int(match[1]), match[2]) for match in matches)


def list_gossip_seeds(config: NodeConfig, port: int) -> tuple[HostPort, ...]:
    """Return the members to join gossip by. A node with a mesh address reaches only relays yet."""
    own_id = config.record.node_id
    relays = (peer for peer in config.mesh_peers if peer.is_relay and peer.node_id != own_id)
    seeds = (*(HostPort(peer.entry.address, port) for peer in relays), *config.gossip_seeds)
    return tuple(dict.fromkeys(seeds))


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
