"""Defines the node's persistent identity and the configuration that the leader sends to it."""

from __future__ import annotations

from dataclasses import dataclass

from dray.addresses import HostPort
from dray.cluster.node_messages import ProjectNetwork
from dray.model import ClusterRecord, Epoch, GossipKey, MeshPeer, NodeRecord
from dray.names import ClusterId, NodeId


@dataclass(frozen=True, slots=True)
class Identity:
    """The node's identity.

    Attributes:
        node_id: Generated at the first start.
        life: The boot number, which increases with every start of the daemon.
        cluster_id: Its cluster; None if it has not joined one yet.
        epoch: The highest leader epoch that it has seen, if any.
    """

    node_id: NodeId
    life: int
    cluster_id: ClusterId | None = None
    epoch: Epoch | None = None


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The node's configuration, as the leader sends it.

    Attributes:
        record: The node's registry entry.
        keyring: Keys that encrypt gossip.
        gossip_seeds: Members through which to join gossip.
        schedulers: Addresses of all schedulers.
        removed_nodes: Nodes that an operator removed recently.
        mesh_peers: Nodes whose addresses and keys gossip cannot deliver.
        networks: The networks that plain containers may join.
    """

    cluster: ClusterRecord
    record: NodeRecord
    keyring: tuple[GossipKey, ...] = ()
    gossip_seeds: tuple[HostPort, ...] = ()
    schedulers: tuple[HostPort, ...] = ()
    removed_nodes: tuple[NodeId, ...] = ()
    mesh_peers: tuple[MeshPeer, ...] = ()
    networks: tuple[ProjectNetwork, ...] = ()
