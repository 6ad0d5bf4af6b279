"""Derives the addresses by which nodes reach each other when one has a mesh address. Pure.

Two such nodes share a WireGuard session like any others; only its endpoint differs. It is either
direct, or a *relayed address*, which exists inside the sessions with one relay. The relay's kernel
forwards those packets, and cannot read them. Pairs that include a relay are always direct, so
packets are never nested more than once.
"""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Iterable
from typing import Final

from dray.cluster.mesh import is_mesh_address
from dray.node.interfaces import NetworkConfig, NetworkPeer

RELAYED_RANGE: Final = ipaddress.IPv4Network("244.0.0.0/6")
# Of containers' packets. With VXLAN and WireGuard twice it fits PPPoE, DS-Lite and Google Cloud.
MESH_MTU: Final = 1_280
_RELAYED_PREFIXES: Final = ("244.", "245.", "246.", "247.")
_NUMBER_BITS: Final = 13  # a relayed address has the relay's subnet number, then the node's


def is_mesh_pair(config: NetworkConfig, peer: NetworkPeer) -> bool:
    """Return whether this node or the peer has a mesh address."""
    return is_mesh_address(config.address) or is_mesh_address(peer.address)


def limit_mtu(config: NetworkConfig, peer: NetworkPeer, tunnel_mtu: int) -> int:
    """Return the size of the largest container packet that may be sent to a peer, in bytes."""
    return min(MESH_MTU, tunnel_mtu) if is_mesh_pair(config, peer) else tunnel_mtu


def is_relayed_address(address: str) -> bool:
    """Return whether an IP address is in `RELAYED_RANGE`."""
    return address.startswith(_RELAYED_PREFIXES)


@functools.lru_cache(maxsize=16_384)  # called for every peer and relay twice a second
def derive_relayed_address(range_cidr: str, relay_subnet: str, subnet: str) -> str:
    """Return a node's address through a relay; empty if a subnet's number is too high."""
    relay, node = _number_subnet(range_cidr, relay_subnet), _number_subnet(range_cidr, subnet)
    if not all(0 <= number < 1 << _NUMBER_BITS for number in (relay, node)):
        return ""
    return str(RELAYED_RANGE[relay << _NUMBER_BITS | node])


def derive_relay_prefix(config: NetworkConfig, relay: NetworkPeer) -> str:
    """Return the addresses of all nodes through one of `list_usable_relays`, CIDR."""
    own = derive_relayed_address(config.range_cidr, relay.subnet, config.subnet)
    return str(ipaddress.IPv4Network((own, 32 - _NUMBER_BITS), strict=False))


def _number_subnet(range_cidr: str, subnet: str) -> int:
    network = ipaddress.IPv4Network(subnet)
    offset = int(network[0]) - int(ipaddress.IPv4Network(range_cidr)[0])
    return offset // network.num_addresses


def list_usable_relays(config: NetworkConfig) -> list[NetworkPeer]:
    """Return the relays through which this node may send."""
    return [peer for peer in config.peers if _is_usable_relay(config, peer)]


def list_peer_hosts(
    config: NetworkConfig, peer: NetworkPeer, relays: Iterable[NetworkPeer]
) -> list[str]:
    """Return where a peer of a mesh pair may be reached, the likeliest first."""
    relayed = (derive_relayed_address(config.range_cidr, at.subnet, peer.subnet) for at in relays)
    own = () if is_mesh_address(peer.address) else (peer.address,)
    return [*filter(None, () if peer.is_relay else relayed), *peer.hosts, *own]


def _is_usable_relay(config: NetworkConfig, peer: NetworkPeer) -> bool:
    return (
        peer.is_relay
        and not config.is_relay
        and bool(derive_relayed_address(config.range_cidr, peer.subnet, config.subnet))
    )


def list_allowed_networks(config: NetworkConfig, peer: NetworkPeer) -> frozenset[str]:
    """Return the addresses that WireGuard sends to a peer and accepts from it, CIDR."""
    allowed = {f"{peer.address}/32"}
    if _is_usable_relay(config, peer):
        allowed.add(derive_relay_prefix(config, peer))
    elif (config.is_relay and not peer.is_relay) and (
        relayed := derive_relayed_address(config.range_cidr, config.subnet, peer.subnet)
    ):
        allowed.add(f"{relayed}/32")
    return frozenset(allowed)
