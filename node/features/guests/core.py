"""Decides which Docker networks a node offers, and what the cluster learns of their guests.

A guest is one Docker endpoint of a container that dray does not run. It is published as a service
of `GUEST_PROJECT`, so DNS and the filter treat it like a task, and it never takes the name of a
project's own service.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final

from dray.cluster.node_messages import ProjectNetwork
from dray.model import Endpoint, Epoch, ServiceFacts, ServiceKey, ServiceRevision, SlotKey
from dray.model.facts import FACTS_BYTES_MAX
from dray.names import DOCKER_NETWORK, GUEST_DRIVER, GUEST_PROJECT, ID_BYTES, TaskId, id_text
from dray.node.dns.core.hostnames import normalize_hostname
from dray.node.dns.core.zone import DnsClient
from dray.node.gossip.core.facts.packing import encode_service_facts, service_fact_name
from dray.node.network.core.observed import GUEST_VETH_PREFIX
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT

NETWORK_OPTION: Final = "dray.network"  # the engine tells a driver only the id of a network
# Tasks need the rest of the node's addresses, and of what gossip carries for it.
GUESTS_MAX: Final = 256
GUEST_FACTS_BYTES_MAX: Final = FACTS_BYTES_MAX // 2
NAMES_MAX: Final = 64  # of one guest
NAMES_BYTES_MAX: Final = 4_096  # each name is published with its network's
_LABEL_COMPOSE_NETWORK: Final = "com.docker.compose.network"
_SHORT_ID_LENGTH: Final = 12
_INTERFACE_NAME_LENGTH: Final = 15
_RESERVED_NAMES: Final = frozenset(
    {DOCKER_NETWORK, "bridge", "container", "default", "docker_gwbridge", "host", "ingress", "none"}
)


@dataclass(frozen=True, slots=True)
class Guest:
    """A plain container's endpoint on one network.

    Attributes:
        endpoint_id: The engine's id of it.
        network: The network's full name.
        netns: The path of the container's network namespace; empty until it has joined.
        names: The container's name and aliases; empty until the engine has been asked.
        needs_interface: It is not the container's first one, and has no interface yet.
        stand_in: A random name that replaces the network's while the cluster does not offer that.
            A tenant may take the free name, and must not reach the guests that were left on it.
    """

    endpoint_id: str
    network: str
    address: str = ""
    mac_address: str = ""
    netns: str = ""
    names: tuple[str, ...] = ()
    needs_interface: bool = False
    stand_in: str = ""

    @property
    def cluster_network(self) -> str:
        """The network of which the filter, DNS and gossip take it for a member."""
        return self.stand_in or self.network

    @property
    def task_id(self) -> TaskId:
        """What stands for it where the node keeps tasks."""
        return TaskId(id_text(hashlib.sha256(self.endpoint_id.encode()).digest()[:ID_BYTES]))

    @property
    def service(self) -> ServiceKey:
        """The service that it is published as."""
        return ServiceKey(GUEST_PROJECT, self.task_id)

    @property
    def host_interface(self) -> str:
        """The name of the host's end of its veth pair."""
        return f"{GUEST_VETH_PREFIX}{self.task_id}"[:_INTERFACE_NAME_LENGTH]

    @property
    def container_interface(self) -> str:
        """The name of the other end, until the engine renames it."""
        return f"guest{self.task_id}"[:_INTERFACE_NAME_LENGTH]


def list_siblings(guest: Guest, guests: Iterable[Guest]) -> list[Guest]:
    """Return the other guests of the same container."""
    return [
        other
        for other in guests
        if guest.netns and other.netns == guest.netns and other.endpoint_id != guest.endpoint_id
    ]


def list_networks(guest: Guest, guests: Iterable[Guest]) -> tuple[str, ...]:
    """Return the networks of a guest's container, which sends to all of them from one address."""
    members = (guest, *list_siblings(guest, guests))
    return tuple(sorted({member.cluster_network for member in members}))


def build_facts(guests: Collection[Guest]) -> dict[ServiceKey, ServiceFacts]:
    """Return what gossip publishes of the guests that have joined."""
    facts = {}
    for guest in (guest for guest in guests if guest.netns):
        endpoint = Endpoint(
            SlotKey(GUEST_PROJECT, guest.service.service, 1),
            guest.task_id,
            Epoch(0, 0),
            address=guest.address,
            networks=list_networks(guest, guests),
            aliases=tuple((guest.cluster_network, name) for name in guest.names),
        )
        facts[guest.service] = ServiceFacts(ServiceRevision(0), endpoints=(endpoint,))
    return facts


def has_room(guests: Collection[Guest]) -> bool:
    """Return whether a node with these guests can take another one."""
    size_bytes = sum(
        len(service_fact_name(service)) + len(value)
        for service, facts in build_facts(guests).items()
        if isinstance(value := encode_service_facts(facts), bytes)
    )
    return len(guests) < GUESTS_MAX and size_bytes < GUEST_FACTS_BYTES_MAX


def build_dns_clients(guests: Collection[Guest]) -> dict[str, DnsClient]:
    """Return the DNS identities of the guests that have joined, by address."""
    return {
        guest.address: DnsClient(
            GUEST_PROJECT, frozenset(list_networks(guest, guests)), resolver_netns=guest.netns
        )
        for guest in guests
        if guest.netns
    }


def read_names(container: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the names that Docker would resolve to an inspected container, by endpoint id."""
    own = (
        container["Name"].removeprefix("/"),
        container["Id"][:_SHORT_ID_LENGTH],
        container["Config"].get("Hostname") or "",
    )
    names = {}
    for network, endpoint in get_endpoints(container).items():
        valid = filter(None, map(normalize_hostname, (*own, *(endpoint.get("Aliases") or ()))))
        unique = [*dict.fromkeys(valid)][:NAMES_MAX]
        totals = itertools.accumulate(len(network) + len(name) for name in unique)
        kept = (n for n, total in zip(unique, totals, strict=True) if total <= NAMES_BYTES_MAX)
        names[endpoint.get("EndpointID", "")] = tuple(sorted(kept))
    return names


def get_endpoints(container: Mapping[str, Any]) -> Mapping[str, Mapping[str, Any]]:
    """Return the endpoints of a listed or inspected container, by network name."""
    return (container.get("NetworkSettings") or {}).get("Networks") or {}


def has_failed_to_restart(container: Mapping[str, Any]) -> bool:
    """Return whether the engine gave up a start that the container's restart policy asked for."""
    policy = ((container.get("HostConfig") or {}).get("RestartPolicy") or {}).get("Name")
    state = container["State"]
    is_restarted = policy in ("always", "unless-stopped")
    return is_restarted and state["Status"] == "exited" and bool(state.get("Error"))


def serialize_guests(guests: Iterable[Guest]) -> bytes:
    """Return the content of the file that keeps the guests for the next daemon."""
    return json.dumps([asdict(guest) for guest in guests]).encode()


def parse_guests(data: bytes | None) -> list[Guest]:
    """Parse that file; a missing or damaged one has no guests."""
    try:
        return [
            Guest(
                endpoint_id=str(entry["endpoint_id"]),
                network=str(entry["network"]),
                address=str(entry["address"]),
                mac_address=str(entry["mac_address"]),
                netns=str(entry["netns"]),
                names=tuple(map(str, entry["names"])),
                needs_interface=bool(entry["needs_interface"]),
                stand_in=str(entry["stand_in"]),
            )
            for entry in json.loads(data or b"[]")[:GUESTS_MAX]
        ]
    except ValueError, KeyError, TypeError:
        return []


# ---- networks ------------------------------------------------------------------------------------


def plan_networks(
    wanted: Iterable[ProjectNetwork], listed: Collection[Mapping[str, Any]]
) -> tuple[list[str], list[ProjectNetwork]]:
    """Return the ids of the Docker networks to remove, and the networks to create.

    A name that another driver's network has is left to it. One that changes is only removed: the
    next plan creates it.
    """
    by_name = {network.name: network for network in wanted if network.name not in _RESERVED_NAMES}
    taken = {entry["Name"] for entry in listed}
    outdated = [
        entry["Id"]
        for entry in listed
        if entry["Driver"] == GUEST_DRIVER
        if entry["Name"] not in by_name
        or by_name[entry["Name"]].internal != bool(entry.get("Internal"))
    ]
    return outdated, [network for name, network in by_name.items() if name not in taken]


def build_network_request(network: ProjectNetwork) -> dict[str, Any]:
    """Return the body that creates a network without a subnet: the driver assigns addresses."""
    labels = {LABEL_COMPOSE_PROJECT: network.project, _LABEL_COMPOSE_NETWORK: network.key}
    return {
        "Name": network.name,
        "CheckDuplicate": True,
        "Driver": GUEST_DRIVER,
        "IPAM": {"Driver": "null"},
        "Internal": network.internal,
        "EnableIPv6": False,
        "Options": {NETWORK_OPTION: network.name},
        "Labels": {NETWORK_OPTION: network.name, **(labels if network.project else {})},
    }
