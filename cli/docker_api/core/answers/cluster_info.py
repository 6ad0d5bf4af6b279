"""Says what the cluster is, in the API's words for a Swarm: `/info`, `/swarm`, `/version`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from dray import __version__
from dray.cli.docker_api.core.values import Json, timestamp
from dray.model import ClusterRecord
from dray.names import NodeId
from dray.ports import TUNNEL_PORT
from dray.views import Node

__all__ = [
    "API_VERSION",
    "NO_ENGINE",
    "swarm_info",
    "swarm_inspect",
    "unreachable_info",
    "version_beside",
]

API_VERSION: Final = "1.52"
"""Newest version of the API that is spoken where there is no engine, which has its own."""

_JOIN: Final = "none: run `dray token` on a machine of the cluster, for `dray join`"

NO_ENGINE: Final[Json] = {
    "Platform": {"Name": "dray"},
    "Version": __version__,
    "ApiVersion": API_VERSION,
    "MinAPIVersion": "1.24",
    "Os": "linux",
    "Arch": "amd64",
}
"""What `/version` says where no Docker Engine answers."""


def version_beside(engine: Json) -> Json:
    """Return what an engine says of its version, with dray among its components."""
    own = {"Name": "dray", "Version": __version__, "Details": {}}
    return engine | {"Components": [*(engine.get("Components") or []), own]}


def swarm_info(
    cluster: ClusterRecord,
    nodes: Sequence[Node],
    managers: Mapping[NodeId, bool],
    here: str,
) -> Json:
    """Return the part of `/info` about the cluster.

    Args:
        cluster: The cluster.
        nodes: Its nodes.
        managers: Those that run a scheduler.
        here: Name of this machine as a node, if it is one.
    """
    addresses = {
        node.record.node_id: node.info.advertise_address if node.info else "" for node in nodes
    }
    own = next((node.record.node_id for node in nodes if node.record.name == here), None)
    return {
        "NodeID": own or "",
        "NodeAddr": addresses.get(own, "") if own else "",
        "LocalNodeState": "active",
        "ControlAvailable": True,
        "Error": "",
        "RemoteManagers": [{"NodeID": each, "Addr": addresses[each]} for each in managers],
        "Nodes": len(nodes),
        "Managers": len(managers),
        "Cluster": _cluster(cluster),
    }


def unreachable_info(error: str) -> Json:
    """Return the part of `/info` about a cluster that does not answer."""
    return {
        "NodeID": "",
        "NodeAddr": "",
        "LocalNodeState": "error",
        "ControlAvailable": False,
        "Error": error,
        "RemoteManagers": None,
    }


def swarm_inspect(cluster: ClusterRecord) -> Json:
    """Return the cluster as `/swarm` has it."""
    return _cluster(cluster) | {"JoinTokens": {"Worker": _JOIN, "Manager": _JOIN}}


def _cluster(cluster: ClusterRecord) -> Json:
    return {
        "ID": cluster.cluster_id,
        "Version": {"Index": cluster.generation},
        "CreatedAt": timestamp(cluster.created_unix_s),
        "UpdatedAt": timestamp(cluster.created_unix_s),
        "Spec": {
            "Name": "default",
            "Labels": {},
            "Orchestration": {},
            "Raft": {"ElectionTick": 0, "HeartbeatTick": 0},
            "Dispatcher": {},
            "CAConfig": {},
            "TaskDefaults": {},
            "EncryptionConfig": {"AutoLockManagers": False},
        },
        "TLSInfo": {},
        "RootRotationInProgress": False,
        "DefaultAddrPool": [cluster.range_cidr],
        "SubnetSize": cluster.node_prefix_length,
        "DataPathPort": TUNNEL_PORT,
    }
