"""Provides no-op network and discovery implementations, used while a node joins and in tests.

`SingleDockerNetwork` attaches every container to one existing Docker network; `NullDiscovery` has
no peers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence

from dray.addresses import HostPort
from dray.cluster.port_ranges import expand_ports
from dray.model import (
    EndpointView,
    Fact,
    FactKey,
    Fault,
    GossipKey,
    Member,
    NodeEndpoints,
    ProjectParts,
    PublishedPort,
    PublishMode,
    ServiceFacts,
    ServiceKey,
    SlotKey,
    TaskAssignment,
    TaskTemplate,
    WitnessEvidence,
)
from dray.names import NodeId, TaskId
from dray.node.core.running_requests import TcpConnection
from dray.node.interfaces import AttachRefused, NetworkConfig, TaskNetworkAttachment
from dray.node.runtime.interface import ContainerNetwork
from dray.node.runtime.interface import HostPortBinding as ForwardedPort
from dray.node.system.signals import ChangeSignal


class SingleDockerNetwork:
    """A `NodeNetwork` that consists of one existing Docker network."""

    def __init__(self, name: str = "none") -> None:
        """Attach all containers to the Docker network of this name."""
        self._name = name

    async def ensure(self, config: NetworkConfig) -> None:
        """Do nothing: the network exists."""

    async def attach(
        self,
        task: TaskAssignment,
        template: TaskTemplate,
        parts: ProjectParts,
        ports: tuple[PublishedPort, ...] = (),
    ) -> TaskNetworkAttachment | AttachRefused:
        """Attach to the Docker network, with the ports that are published in host mode."""
        forwarded = tuple(
            ForwardedPort(port.target, port.published, port.protocol.name.lower(), port.host_ip)
            for port in expand_ports(ports)
            if port.mode is PublishMode.HOST and self._name != "none"
        )
        return TaskNetworkAttachment(ContainerNetwork(self._name, ports=forwarded))

    async def connect_ipv6(self, task_id: TaskId, pid: int) -> None:
        """Do nothing: Docker manages the addresses."""

    async def adopt_addresses(self, task_id: TaskId, address: str, address6: str) -> None:
        """Do nothing: Docker manages the addresses."""

    def reserve_addresses(
        self, members: Mapping[SlotKey, Sequence[TaskId]]
    ) -> Mapping[SlotKey, str]:
        """Return none: Docker manages the addresses."""
        return {}

    async def release_addresses(self, task_id: TaskId) -> None:
        """Do nothing: Docker manages the addresses."""

    async def release_host_ports(self, task_id: TaskId) -> None:
        """Do nothing: Docker manages the ports."""

    async def count_connections(self, pid: int) -> int:
        """Return 0: connections are not counted."""
        return 0

    async def list_connections(self, pid: int) -> list[TcpConnection]:
        """Return none."""
        return []

    async def is_listening(self, pid: int) -> bool:
        """Return True without checking."""
        return True

    async def watch_addresses(self, watched: Mapping[str, bool]) -> None:
        """Do nothing: connections are not watched."""

    async def hold_connections(self, absent: frozenset[str], starting: frozenset[str]) -> None:
        """Do nothing: connections are refused."""

    async def pop_contacted_addresses(self) -> frozenset[str]:
        """Return nothing."""
        return frozenset()

    def list_faults(self) -> tuple[Fault, ...]:
        """Return nothing."""
        return ()


class EmptyView:
    """A `FactView` without members."""

    sequence = members_sequence = 0

    def members(self) -> Iterator[Member]:
        """Yield nothing."""
        return iter(())

    def member(self, node_id: NodeId) -> Member | None:
        """Return None."""
        return None

    def services(self) -> Iterator[ServiceKey]:
        """Yield nothing."""
        return iter(())

    def service(self, service: ServiceKey) -> ServiceFacts | None:
        """Return None."""
        return None

    def endpoints(self, service: ServiceKey) -> tuple[EndpointView, ...]:
        """Return nothing."""
        return ()

    def service_settings(self, service: ServiceKey) -> ServiceFacts | None:
        """Return None."""
        return None

    def endpoints_by_node(self, service: ServiceKey) -> dict[NodeId, NodeEndpoints]:
        """Return nothing."""
        return {}

    def fact(self, key: FactKey) -> Fact | None:
        """Return None."""
        return None

    def changed_since(self, sequence: int) -> frozenset[ServiceKey] | None:
        """Return nothing."""
        return frozenset()

    def only_adds_since(self, sequence: int) -> bool:
        """Return False: nothing changed."""
        return False


class NullDiscovery:
    """A `Discovery` without peers; it records what was published."""

    def __init__(self) -> None:
        self.services: dict[ServiceKey, ServiceFacts] = {}
        self.facts: dict[str, bytes] = {}
        self.changed = ChangeSignal()

    def view(self) -> EmptyView:
        """Return an empty view."""
        return EmptyView()

    async def wait_view(self, after_sequence: int) -> EmptyView:
        """Wait until cancelled: nothing changes."""
        await asyncio.get_running_loop().create_future()
        return EmptyView()

    def publish_service(self, service: ServiceKey, facts: ServiceFacts | None) -> str:
        """Record it."""
        self.services.pop(service, None)
        if facts is not None:
            self.services[service] = facts
        self.changed.notify()
        return ""

    def publish_fact(self, name: str, value: bytes | None) -> None:
        """Record it."""
        self.facts.pop(name, None)
        if value is not None:
            self.facts[name] = value

    def evidence(self) -> tuple[WitnessEvidence, ...]:
        """Return nothing."""
        return ()

    async def wait_evidence(self, after: int) -> int:
        """Wait until cancelled: there are no peers to probe."""
        await asyncio.get_running_loop().create_future()
        return after

    def set_keyring(self, keys: Iterable[GossipKey]) -> None:
        """Do nothing."""

    def join(self, seeds: Iterable[HostPort]) -> None:
        """Do nothing."""

    def remove_nodes(self, node_ids: Iterable[NodeId]) -> None:
        """Do nothing."""

    async def leave(self) -> None:
        """Do nothing."""

    async def wait_until_propagated(self, service: ServiceKey) -> None:
        """Return at once: there are no clients elsewhere."""
