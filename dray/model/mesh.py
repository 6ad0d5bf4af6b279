"""Defines what the leader knows about nodes behind NAT and their relays."""

from __future__ import annotations

from dataclasses import dataclass

from dray.names import NodeId


@dataclass(frozen=True, slots=True)
class WireGuardKey:
    """A node's public key, in base64, for a key number of `NetworkEncryption`."""

    number: int
    public_key: str


@dataclass(frozen=True, slots=True)
class MeshEntry:
    """The advertised address and the keys of a manager, or of a node with a mesh address.

    Gossip between the two runs inside WireGuard, so it cannot deliver their keys.
    """

    address: str
    keys: tuple[WireGuardKey, ...] = ()


@dataclass(frozen=True, slots=True)
class MeshPeer:
    """A node that the leader introduces, because gossip cannot.

    Attributes:
        node_id: The node's id.
        subnet: The node's share of the cluster's range, CIDR.
        entry: The node's address and keys.
        is_relay: The node is a manager, and forwards packets between other nodes.
        hosts: Further IP addresses at which a relay may be reached.
    """

    node_id: NodeId
    subnet: str
    entry: MeshEntry
    is_relay: bool = False
    hosts: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class NodePaths:
    """How a node with a mesh address reaches the other nodes.

    Attributes:
        direct: Number of nodes that it reaches directly.
        relayed: Number of nodes that it reaches through a relay.
        round_trip_ms: The longest round trip of those paths.
    """

    direct: int = 0
    relayed: int = 0
    round_trip_ms: int = 0
