"""Builds the `/info`, `/swarm` and `/version` responses, presenting the cluster as a Swarm."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from dray import __version__
from dray.cluster.ports import TUNNEL_PORT
from dray.docker_api.core.values import Json, format_timestamp
from dray.model import ClusterRecord
from dray.names import NodeId
from dray.views import Node

FALLBACK_API_VERSION: Final = "1.52"
"""The newest API version that is advertised when no engine is there to report its own."""

_HOW_TO_JOIN_TEXT: Final = "none: run `dray token` on a node of the cluster, for `dray join`"

VERSION_WITHOUT_ENGINE: Final[Json] = {
    "Platform": {"Name": "dray"},
    "Version": __version__,
    "ApiVersion": FALLBACK_API_VERSION,
    "MinAPIVersion": "1.24",
    "Os": "linux",
    "Arch": "amd64",
}
"""The `/version` response when no Docker Engine responds."""


def add_dray_component(engine: Json) -> Json:
    """Return an engine's `/version` response with dray added to its components."""
    component = {"Name": "dray", "Version": __version__, "Details": {}}
    return engine | {"Components": [*(engine.get("Components") or []), component]}


def build_swarm_info(
    cluster: ClusterRecord,
    nodes: Sequence[Node],
    managers: Mapping[NodeId, bool],
    here: str,
) -> Json:
    """Return the `Swarm` section of `/info`.

    Args:
        managers: The nodes that run a scheduler.
        here: The local node's name, if this host is a node.
    """
    addresses = {
        node.record.node_id: node.info.advertise_address if node.info else "" for node in nodes
    }
    local_id = next((node.record.node_id for node in nodes if node.record.name == here), None)
    return {
        "NodeID": local_id or "",
        "NodeAddr": addresses.get(local_id, "") if local_id else "",
        "LocalNodeState": "active",
        "ControlAvailable": True,
        "Error": "",
        "RemoteManagers": [{"NodeID": node_id, "Addr": addresses[node_id]} for node_id in managers],
        "Nodes": len(nodes),
        "Managers": len(managers),
        "Cluster": _cluster_to_json(cluster),
    }


def build_unreachable_swarm_info(error: str) -> Json:
    """Return the `Swarm` section of `/info` for an unreachable cluster."""
    return {
        "NodeID": "",
        "NodeAddr": "",
        "LocalNodeState": "error",
        "ControlAvailable": False,
        "Error": error,
        "RemoteManagers": None,
    }


def build_swarm_inspect_response(cluster: ClusterRecord) -> Json:
    """Return the cluster as `/swarm` has it."""
    return _cluster_to_json(cluster) | {
        "JoinTokens": {"Worker": _HOW_TO_JOIN_TEXT, "Manager": _HOW_TO_JOIN_TEXT}
    }


def _cluster_to_json(cluster: ClusterRecord) -> Json:
    return {
        "ID": cluster.cluster_id,
        "Version": {"Index": cluster.generation},
        "CreatedAt": format_timestamp(cluster.created_unix_s),
        "UpdatedAt": format_timestamp(cluster.created_unix_s),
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
