"""Lists nodes, networks, secrets and configs of the cluster as Docker's API has them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.cli.docker_api.core.entries import Entry
from dray.cli.docker_api.core.names import stack_labels
from dray.cli.docker_api.core.values import Json, object_id, timestamp
from dray.model import (
    ClusterRecord,
    ConfigSpec,
    NetworkSpec,
    NodeCapacity,
    NodeCondition,
    ProjectSpec,
    SecretSpec,
)
from dray.names import NodeId
from dray.views import GetStatusResponse, Node, Project

__all__ = [
    "NODE_NETWORKS",
    "PROCESSORS",
    "StoredProject",
    "config_place",
    "configs",
    "manager_ids",
    "network_resource",
    "networks",
    "nodes",
    "secrets",
    "swarm_network",
]

_STATES: Final = {
    NodeCondition.READY: "ready",
    NodeCondition.ISOLATED: "disconnected",
    NodeCondition.UNREACHABLE: "disconnected",
    NodeCondition.STALLED: "disconnected",
    NodeCondition.AGENT_DOWN: "disconnected",
    NodeCondition.DOWN: "down",
    NodeCondition.UNKNOWN: "unknown",
}
PROCESSORS: Final = {"x86_64": "amd64", "aarch64": "arm64", "i686": "386"}
"""How engines call processors, and images."""

NODE_NETWORKS: Final[Mapping[str, Json]] = {
    name: {"Name": name, "Id": name, "Scope": "swarm", "Driver": driver}
    for name, driver in (("host", "host"), ("none", "null"))
}
"""What every node has, and services name like a network of the cluster."""

_ENGINES_WORDS: Final = {image: engine for engine, image in PROCESSORS.items()}
_CPU_NANOS: Final = 1_000_000  # of a thousandth of a CPU
_Mounted: TypeAlias = ConfigSpec | SecretSpec


@dataclass(frozen=True, slots=True)
class StoredProject:
    """A project at a glance, and what is stored of it beside its services."""

    project: Project
    spec: ProjectSpec


def _kept(projects: Iterable[StoredProject]) -> Iterator[StoredProject]:
    """Yield the projects that are not being removed."""
    return (each for each in projects if not each.project.is_removing)


# --- nodes ---


def manager_ids(status: GetStatusResponse, nodes: Collection[Node]) -> Mapping[NodeId, bool]:
    """Return the managers, and whether the scheduler on their machine leads."""
    leaders = {each.address.host for each in status.schedulers if each.address and each.is_leader}
    found = {}
    for node in nodes:
        if node.record.is_manager:
            own = {node.info.advertise_address if node.info else "", node.record.name}
            found[node.record.node_id] = not leaders.isdisjoint(own)
    if len(nodes) == 1:  # its scheduler was told a name that only it knows
        found = dict.fromkeys(found, bool(leaders))
    return found


def nodes(found: Iterable[Node], managers: Mapping[NodeId, bool]) -> list[Entry]:
    """Return nodes.

    Args:
        found: The nodes.
        managers: Those that run a scheduler, and whether it leads.
    """
    return [_node(node, managers.get(node.record.node_id)) for node in found]


def _node(node: Node, leads: bool | None) -> Entry:
    record, info = node.record, node.info
    role = "worker" if leads is None else "manager"
    address = info.advertise_address if info else ""
    faults = (f"{fault.message}" for fault in node.faults)
    labels = dict(record.labels)
    json: Json = {
        "ID": record.node_id,
        "Version": {"Index": node.revision},
        "CreatedAt": timestamp(record.created_unix_s),
        "UpdatedAt": timestamp(node.condition_since_unix_s or record.created_unix_s),
        "Spec": {"Labels": labels, "Role": role, "Availability": record.availability.name.lower()},
        "Description": _description(node),
        "Status": {
            "State": _STATES[node.condition],
            "Message": "; ".join(filter(None, (node.condition_reason, *faults))),
            "Addr": address,
        },
    }
    if leads is not None:
        json["ManagerStatus"] = {"Leader": leads, "Reachability": "reachable", "Addr": address}
    traits: dict[str, str | Mapping[str, str]] = {
        "label": {},
        "node.label": labels,
        "role": role,
        "membership": "accepted",
    }
    return Entry(record.node_id, record.name, json, traits)


def _description(node: Node) -> Json:
    info = node.info
    found: Json = {"Hostname": node.record.name}
    if info is not None:
        processor = info.platform.architecture
        found["Platform"] = {
            "Architecture": _ENGINES_WORDS.get(processor, processor),
            "OS": info.platform.os,
        }
        found["Resources"] = _resources(info.capacity)
        found["Engine"] = {
            "EngineVersion": info.engine_version,
            "Labels": dict(info.engine_labels),
            "Plugins": [],
        }
    return found


def _resources(capacity: NodeCapacity) -> Json:
    return {
        "NanoCPUs": capacity.cpu_millis * _CPU_NANOS,
        "MemoryBytes": capacity.memory_bytes,
        "GenericResources": [
            {"DiscreteResourceSpec": {"Kind": each.kind, "Value": each.quantity}}
            for each in capacity.generic
        ],
    }


# --- networks ---


def networks(
    projects: Iterable[StoredProject], cluster: ClusterRecord, used: Collection[str]
) -> list[Entry]:
    """Return the networks that projects have made.

    Args:
        projects: All projects.
        cluster: Whose range the addresses are from.
        used: Full names of networks that services are on.
    """
    found = []
    for stored in _kept(projects):
        for network in stored.spec.networks:
            if not network.external:
                json = network_resource(network, stored, cluster)
                traits = {
                    "label": json["Labels"],
                    "driver": "overlay",
                    "scope": "swarm",
                    "type": "custom",
                    "dangling": str(network.name not in used).lower(),
                }
                found.append(Entry(json["Id"], network.name, json, traits))
    return found


def network_resource(network: NetworkSpec, stored: StoredProject, cluster: ClusterRecord) -> Json:
    """Return a network as `/networks` has it."""
    return {
        "Name": network.name,
        "Id": object_id("network", network.name),
        "Created": timestamp(stored.project.created_unix_s),
        "Scope": "swarm",
        "Driver": "overlay",
        "EnableIPv4": True,
        "EnableIPv6": False,
        "IPAM": {
            "Driver": "default",
            "Options": None,
            "Config": [{"Subnet": cluster.range_cidr}],
        },
        "Internal": network.internal,
        "Attachable": network.attachable,
        "Ingress": False,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": {},
        "Options": dict(network.driver_opts),
        "Labels": stack_labels(stored.spec.name, network.labels),
    }


def swarm_network(name: str, cluster: ClusterRecord) -> Json:
    """Return a network as tasks have it."""
    options = {"Driver": {"Name": "default"}, "Configs": [{"Subnet": cluster.range_cidr}]}
    return {
        "ID": object_id("network", name),
        "Spec": {
            "Name": name,
            "DriverConfiguration": {"Name": "overlay"},
            "IPAMOptions": {"Driver": {"Name": "default"}},
            "Scope": "swarm",
        },
        "DriverState": {"Name": "overlay"},
        "IPAMOptions": options,
    }


# --- secrets and configs ---


def secrets(projects: Iterable[StoredProject]) -> list[Entry]:
    """Return the secrets that projects have made, without their contents."""
    return [
        _mounted("secret", each, stored)
        for stored in _kept(projects)
        for each in stored.spec.secrets
        if not each.external
    ]


def configs(projects: Iterable[StoredProject]) -> list[Entry]:
    """Return the configs that projects have made; lists of the cluster have no contents."""
    return [
        _mounted("config", each, stored)
        for stored in _kept(projects)
        for each in stored.spec.configs
        if not each.external
    ]


def config_place(projects: Iterable[StoredProject], name: str) -> tuple[str, str]:
    """Return the project that has made a config, and its key there; `configs` has listed it."""
    return next(
        (stored.spec.name, each.key)
        for stored in _kept(projects)
        for each in stored.spec.configs
        if each.name == name and not each.external
    )


def _mounted(kind: str, entry: _Mounted, stored: StoredProject) -> Entry:
    labels = stack_labels(stored.spec.name, entry.labels)
    spec: Json = {"Name": entry.name, "Labels": labels}
    if entry.template_driver:
        spec["Templating"] = {"Name": entry.template_driver}
    own_id = object_id(kind, entry.name)
    json = {
        "ID": own_id,
        "Version": {"Index": stored.project.revision},
        "CreatedAt": timestamp(stored.project.created_unix_s),
        "UpdatedAt": timestamp(stored.project.updated_unix_s),
        "Spec": spec,
    }
    return Entry(own_id, entry.name, json, {"label": labels})
