"""Converts the cluster's nodes, networks, secrets and configs to Docker API objects."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.docker_api.core.entries import Entry
from dray.docker_api.core.names import add_stack_label
from dray.docker_api.core.values import Json, derive_object_id, format_timestamp
from dray.model import (
    ClusterRecord,
    ConfigSpec,
    NetworkSpec,
    NodeCapacity,
    NodeCondition,
    ProjectSpec,
    SecretSpec,
)
from dray.names import DOCKER_NETWORK, NodeId
from dray.views import GetStatusResponse, Node, Project

_SWARM_STATE_BY_CONDITION: Final = {
    NodeCondition.READY: "ready",
    NodeCondition.ISOLATED: "disconnected",
    NodeCondition.UNREACHABLE: "disconnected",
    NodeCondition.STALLED: "disconnected",
    NodeCondition.AGENT_DOWN: "disconnected",
    NodeCondition.DOWN: "down",
    NodeCondition.UNKNOWN: "unknown",
}
IMAGE_ARCHITECTURE_BY_ENGINE_NAME: Final = {"x86_64": "amd64", "aarch64": "arm64", "i686": "386"}
"""Maps the architecture names that engines report to those that images use."""

PREDEFINED_NETWORKS: Final[Mapping[str, Json]] = {
    name: {"Name": name, "Id": name, "Scope": "swarm", "Driver": driver}
    for name, driver in (("host", "host"), ("none", "null"))
}
"""The networks that exist on every node, which services name like cluster networks."""

_ENGINE_ARCHITECTURE_BY_IMAGE_NAME: Final = {
    image: engine for engine, image in IMAGE_ARCHITECTURE_BY_ENGINE_NAME.items()
}
_NANOS_PER_MILLICPU: Final = 1_000_000
_SecretOrConfig: TypeAlias = ConfigSpec | SecretSpec

_SERVICE_ID_LABEL: Final = "com.docker.swarm.service.id"


@dataclass(frozen=True, slots=True)
class StoredProject:
    """A project's summary, and its stored spec without the services."""

    project: Project
    spec: ProjectSpec


def _active_projects(projects: Iterable[StoredProject]) -> Iterator[StoredProject]:
    """Yield the projects that are not being removed."""
    return (stored for stored in projects if not stored.project.is_removing)


# --- nodes ---


def get_leadership_by_manager(
    status: GetStatusResponse, nodes: Collection[Node]
) -> Mapping[NodeId, bool]:
    """Map each manager's node id to whether its scheduler is the leader."""
    leaders = {
        scheduler.address.host
        for scheduler in status.schedulers
        if scheduler.address and scheduler.is_leader
    }
    managers = {}
    for node in nodes:
        if node.record.is_manager:
            addresses = {node.info.advertise_address if node.info else "", node.record.name}
            managers[node.record.node_id] = not leaders.isdisjoint(addresses)
    if len(nodes) == 1:  # its scheduler may advertise a name that matches no node
        managers = dict.fromkeys(managers, bool(leaders))
    return managers


def build_node_entries(found: Iterable[Node], managers: Mapping[NodeId, bool]) -> list[Entry]:
    """Return nodes.

    Args:
        managers: Those that run a scheduler, and whether it leads.
    """
    return [_build_node_entry(node, managers.get(node.record.node_id)) for node in found]


def _build_node_entry(node: Node, is_leader: bool | None) -> Entry:
    record, info = node.record, node.info
    role = "worker" if is_leader is None else "manager"
    address = info.advertise_address if info else ""
    faults = (f"{fault.message}" for fault in node.faults)
    labels = dict(record.labels)
    json: Json = {
        "ID": record.node_id,
        "Version": {"Index": node.revision},
        "CreatedAt": format_timestamp(record.created_unix_s),
        "UpdatedAt": format_timestamp(node.condition_since_unix_s or record.created_unix_s),
        "Spec": {"Labels": labels, "Role": role, "Availability": record.availability.name.lower()},
        "Description": _build_node_description(node),
        "Status": {
            "State": _SWARM_STATE_BY_CONDITION[node.condition],
            "Message": "; ".join(filter(None, (node.condition_reason, *faults))),
            "Addr": address,
        },
    }
    if is_leader is not None:
        json["ManagerStatus"] = {"Leader": is_leader, "Reachability": "reachable", "Addr": address}
    traits: dict[str, str | Mapping[str, str]] = {
        "label": dict(info.engine_labels) if info else {},
        "node.label": labels,
        "role": role,
        "membership": "accepted",
    }
    return Entry(record.node_id, record.name, json, traits)


def _build_node_description(node: Node) -> Json:
    info = node.info
    description: Json = {"Hostname": node.record.name}
    if info is not None:
        architecture = info.platform.architecture
        description["Platform"] = {
            "Architecture": _ENGINE_ARCHITECTURE_BY_IMAGE_NAME.get(architecture, architecture),
            "OS": info.platform.os,
        }
        description["Resources"] = _capacity_to_json(info.capacity)
        description["Engine"] = {
            "EngineVersion": info.engine_version,
            "Labels": dict(info.engine_labels),
            "Plugins": [],
        }
    return description


def _capacity_to_json(capacity: NodeCapacity) -> Json:
    return {
        "NanoCPUs": capacity.cpu_millis * _NANOS_PER_MILLICPU,
        "MemoryBytes": capacity.memory_bytes,
        "GenericResources": [
            {"DiscreteResourceSpec": {"Kind": resource.kind, "Value": resource.quantity}}
            for resource in capacity.generic
        ],
    }


# --- networks ---


def build_network_entries(
    projects: Iterable[StoredProject], cluster: ClusterRecord, used: Collection[str]
) -> list[Entry]:
    """Return the networks that projects define.

    Args:
        used: The full names of the networks that have services attached.
    """
    entries = []
    for stored in _active_projects(projects):
        for network in stored.spec.networks:
            if not network.external:
                json = network_to_json(network, stored, cluster)
                traits = {
                    "label": json["Labels"],
                    "driver": "overlay",
                    "scope": "swarm",
                    "type": "custom",
                    "dangling": str(network.name not in used).lower(),
                }
                entries.append(Entry(json["Id"], network.name, json, traits))
    return entries


def network_to_json(network: NetworkSpec, stored: StoredProject, cluster: ClusterRecord) -> Json:
    """Return a network as `/networks` has it."""
    return {
        "Name": network.name,
        "Id": derive_object_id("network", network.name),
        "Created": format_timestamp(stored.project.created_unix_s),
        "Scope": "swarm",
        "Driver": "overlay",
        "EnableIPv4": True,
        "EnableIPv6": bool(network.enable_ipv6 and cluster.range6_cidr),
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
        "Labels": add_stack_label(stored.spec.name, network.labels),
    }


def build_task_network_json(name: str, cluster: ClusterRecord) -> Json:
    """Return a network in the form used by a task's `NetworksAttachments`."""
    options = {"Driver": {"Name": "default"}, "Configs": [{"Subnet": cluster.range_cidr}]}
    return {
        "ID": derive_object_id("network", name),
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


def build_secret_entries(projects: Iterable[StoredProject]) -> list[Entry]:
    """Return the secrets that projects have made, without their contents."""
    return [
        _build_secret_or_config_entry("secret", secret, stored)
        for stored in _active_projects(projects)
        for secret in stored.spec.secrets
        if not secret.external
    ]


def build_config_entries(projects: Iterable[StoredProject]) -> list[Entry]:
    """Return the configs that projects define, without their contents."""
    return [
        _build_secret_or_config_entry("config", config, stored)
        for stored in _active_projects(projects)
        for config in stored.spec.configs
        if not config.external
    ]


def locate_config(projects: Iterable[StoredProject], name: str) -> tuple[str, str]:
    """Return the project that created a listed config, and the config's key in it."""
    return next(
        (stored.spec.name, config.key)
        for stored in _active_projects(projects)
        for config in stored.spec.configs
        if config.name == name and not config.external
    )


def _build_secret_or_config_entry(
    kind: str, entry: _SecretOrConfig, stored: StoredProject
) -> Entry:
    labels = add_stack_label(stored.spec.name, entry.labels)
    spec: Json = {"Name": entry.name, "Labels": labels}
    if entry.template_driver:
        spec["Templating"] = {"Name": entry.template_driver}
    entry_id = derive_object_id(kind, entry.name)
    json = {
        "ID": entry_id,
        "Version": {"Index": stored.project.revision},
        "CreatedAt": format_timestamp(stored.project.created_unix_s),
        "UpdatedAt": format_timestamp(stored.project.updated_unix_s),
        "Spec": spec,
    }
    return Entry(entry_id, entry.name, json, {"label": labels})


def is_attached(service: Entry, network_id: str) -> bool:
    """Return whether a service is on a network."""
    attachments = service.json["Spec"]["TaskTemplate"].get("Networks", ())
    return any(attachment["Target"] == network_id for attachment in attachments)


def build_network_containers(containers: Iterable[Json], service_ids: Collection[str]) -> Json:
    """Return a network's `Containers`: as in Swarm, those of the local node.

    Args:
        containers: The engine's list of running containers.
        service_ids: The services on the network.
    """
    members: Json = {}
    for container in containers:
        networks = (container.get("NetworkSettings") or {}).get("Networks") or {}
        endpoint = networks.get(DOCKER_NETWORK)
        if endpoint and (container.get("Labels") or {}).get(_SERVICE_ID_LABEL) in service_ids:
            address = endpoint.get("IPAddress")
            members[container["Id"]] = {
                "Name": (container.get("Names") or [""])[0].removeprefix("/"),
                "EndpointID": endpoint.get("EndpointID", ""),
                "MacAddress": endpoint.get("MacAddress", ""),
                "IPv4Address": f"{address}/{endpoint['IPPrefixLen']}" if address else "",
                "IPv6Address": "",
            }
    return members


def build_network_services(
    services: Iterable[Entry], tasks: Iterable[Entry], address_by_node: Mapping[str, str]
) -> Json:
    """Return the `Services` of a verbose inspect, with their running tasks on all nodes."""
    tasks_by_service: dict[str, list[Json]] = {}
    for task in tasks:
        attachments = task.json.get("NetworksAttachments")
        if attachments and task.json["Status"]["State"] == "running":
            tasks_by_service.setdefault(task.json["ServiceID"], []).append(
                {
                    "Name": task.name,
                    "EndpointID": task.id,
                    "EndpointIP": attachments[0]["Addresses"][0].partition("/")[0],
                    "Info": {"Host IP": address_by_node.get(task.json.get("NodeID", ""), "")},
                }
            )
    return {
        service.name: _service_to_json(service.json["Endpoint"], tasks_by_service.get(service.id))
        for service in services
    }


def _service_to_json(endpoint: Json, tasks: list[Json] | None) -> Json:
    virtual_ips = endpoint.get("VirtualIPs")
    return {
        "VIP": virtual_ips[0]["Addr"].partition("/")[0] if virtual_ips else "",
        "Ports": [
            f"Target: {port['TargetPort']}, Publish: {port.get('PublishedPort', 0)}"
            for port in endpoint.get("Ports", ())
        ],
        "LocalLBIndex": 0,
        "Tasks": tasks or [],
    }
