"""Defines the network and service discovery interfaces that the node's agent depends on.

The container runtime's interface is `node/runtime/interface.py`.

Expected refusals are returned (`AttachRefused`). A broken environment (no kernel module, no
permission) raises a `DrayError`, or is a fault in `list_faults` if the part repairs itself later.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from dray.addresses import HostPort
from dray.cluster.mesh import is_mesh_address
from dray.model import (
    NO_KEY,
    FactView,
    Fault,
    GossipKey,
    NetworkEncryption,
    ProjectParts,
    PublishedPort,
    ServiceFacts,
    ServiceKey,
    SlotKey,
    TaskAssignment,
    TaskTemplate,
    WitnessEvidence,
)
from dray.names import NodeId, TaskId
from dray.node.core.running_requests import TcpConnection
from dray.node.runtime.interface import ContainerNetwork

PublicKeys: TypeAlias = tuple[tuple[int, str], ...]
"""A node's WireGuard keys in base64, each after its key number."""


@dataclass(frozen=True, slots=True)
class NetworkPeer:
    """Another node, with the subnet of its containers.

    Attributes:
        address: IP address by which it is reached.
        subnet: Its share of the cluster's range, CIDR.
        subnet6: Unused: its IPv6 share follows from `subnet`.
        public_keys: Its WireGuard keys.
        is_relay: It forwards packets for nodes with a mesh address.
        hosts: Further IP addresses at which its WireGuard port may be reached.
        shares_plain_zone: It is in this node's zone, and accepts plain text inside it.
        has_return_path: It sends its replies to outside clients back through their entry node.
    """

    node_id: NodeId
    address: str
    subnet: str
    subnet6: str = ""
    public_keys: PublicKeys = ()
    is_relay: bool = False
    hosts: tuple[str, ...] = ()
    shares_plain_zone: bool = False
    has_return_path: bool = False


@dataclass(frozen=True, slots=True)
class NetworkConfig:
    """The complete configuration of the node's network.

    Attributes:
        address: IP address by which peers reach it.
        subnet: Its share of the cluster's range, CIDR.
        range_cidr: The cluster's range.
        vip_range_cidr: Range of the services' virtual IPs.
        subnet6: Unused: its IPv6 share follows from `subnet`.
        range6_cidr: The cluster's IPv6 range; empty: IPv6 is off.
        peers: The other nodes, sorted by node id, including unreachable ones.
        closed_ports: TCP ports of nodes that containers may not reach: those of a control plane
            without authentication.
        encryption: Of the tunnel; None: it was never switched on.
        public_keys: This node's WireGuard keys for that.
        is_relay: This node forwards packets for nodes with a mesh address.
        plain_zone: Its zone, if it accepts plain text inside it; otherwise empty.
    """

    node_id: NodeId
    address: str
    subnet: str
    range_cidr: str
    vip_range_cidr: str
    subnet6: str = ""
    range6_cidr: str = ""
    peers: tuple[NetworkPeer, ...] = ()
    closed_ports: tuple[int, ...] = ()
    encryption: NetworkEncryption | None = None
    public_keys: PublicKeys = ()
    is_relay: bool = False
    plain_zone: str = ""

    @property
    def has_relays(self) -> bool:
        """Whether the leader has named relays, as it does once a node is behind NAT."""
        return self.is_relay or any(peer.is_relay for peer in self.peers)

    @property
    def has_mesh(self) -> bool:
        """Whether this node exchanges packets with mesh addresses."""
        return is_mesh_address(self.address) or self.has_relays

    def list_plain_peers(self, zones: Collection[str]) -> list[NetworkPeer]:
        """Return the peers in this node's zone, if that is one of these plain zones."""
        is_plain = self.plain_zone in zones
        return [peer for peer in self.peers if is_plain and peer.shares_plain_zone]

    @property
    def sending_key_number(self) -> int:
        """The key that the tunnel sends with."""
        return self.encryption.sending_key_number if self.encryption else NO_KEY


@dataclass(frozen=True, slots=True)
class TaskNetworkAttachment:
    """How a task's container is attached; its addresses are allocated until `release_addresses`.

    Attributes:
        network: For the runtime.
        address: IPv4 address in the cluster's range; empty with the network mode host or none, and
            in another container's network namespace.
        address6: IPv6 address; empty without one.
    """

    network: ContainerNetwork
    address: str = ""
    address6: str = ""


@dataclass(frozen=True, slots=True)
class AttachRefused:
    """A task cannot be attached. Nothing was allocated.

    Attributes:
        message: One sentence with the reason and what to do.
        retryable: Whether the same call may succeed later by itself.
    """

    message: str
    retryable: bool = False


class NodeNetwork(Protocol):
    """The node's part of the overlay network. Calls may overlap; each is idempotent."""

    async def ensure(self, config: NetworkConfig) -> None:
        """Create or repair the bridge, the Docker network, tunnels, routes and firewall rules.

        Raises:
            DrayError: It is not possible now. Existing parts stay; the caller tries again.
        """
        ...

    async def attach(
        self,
        task: TaskAssignment,
        template: TaskTemplate,
        parts: ProjectParts,
        ports: tuple[PublishedPort, ...] = (),
    ) -> TaskNetworkAttachment | AttachRefused:
        """Allocate addresses for a task and return how its container is attached.

        A task that is attached already gets the same addresses.

        Args:
            template: Its specification, with the network mode.
            parts: The networks of its project.
            ports: All published ports of its service; those in host mode listen on this node.
        """
        ...

    async def connect_ipv6(self, task_id: TaskId, pid: int) -> None:
        """Add a task's IPv6 address to its running container, of which `pid` is a process.

        A failure becomes a fault of the node, and is retried.
        """
        ...

    async def adopt_addresses(self, task_id: TaskId, address: str, address6: str) -> None:
        """Mark the addresses of a running container as allocated, after a start of the daemon."""
        ...

    def reserve_addresses(
        self, members: Mapping[SlotKey, Sequence[TaskId]]
    ) -> Mapping[SlotKey, str]:
        """Reserve an address for each member's later tasks, and return those that are known.

        It is that of the first of the given tasks that has one. Reservations outlive the tasks.
        """
        ...

    async def release_addresses(self, task_id: TaskId) -> None:
        """Release a task's addresses after its container is gone; no error if it has none."""
        ...

    async def release_host_ports(self, task_id: TaskId) -> None:
        """Release the host-mode ports of a stopped task, until its next `attach`."""
        ...

    async def count_connections(self, pid: int) -> int:
        """Return the number of open TCP connections to a container of this node.

        Args:
            pid: A process of the container.

        Raises:
            DrayError: They cannot be counted.
        """
        ...

    async def list_connections(self, pid: int) -> list[TcpConnection]:
        """Return those connections with their counters, which takes longer.

        Raises:
            DrayError: They cannot be read.
        """
        ...

    async def is_listening(self, pid: int) -> bool:
        """Return whether a program in a container of this node takes TCP connections from others.

        Args:
            pid: A process of the container.

        Raises:
            DrayError: It cannot be found out.
        """
        ...

    async def watch_addresses(self, watched: Mapping[str, bool]) -> None:
        """Watch for connections to containers of this node, for scale to zero.

        Args:
            watched: All addresses to watch. True: nothing listens there, so packets are dropped and
                the client retries, as TCP does after a second.

        Raises:
            DrayError: It is not possible now; the change is applied later.
        """
        ...

    async def hold_connections(self, absent: frozenset[str], starting: frozenset[str]) -> None:
        """Leave new connections to some of this node's addresses unanswered, so that TCP retries.

        Args:
            absent: All addresses that accept no new connection.
            starting: All those that refuse none: only connections to closed ports wait.

        Raises:
            DrayError: It is not possible now; the change is applied later.
        """
        ...

    async def pop_contacted_addresses(self) -> frozenset[str]:
        """Return the watched addresses that received a connection since the last call.

        Raises:
            DrayError: They cannot be read.
        """
        ...

    def list_faults(self) -> tuple[Fault, ...]:
        """Return the current faults of the node's network."""
        ...


class ViewSource(Protocol):
    """A source of snapshots of all nodes and services, with a way to wait for changes."""

    def view(self) -> FactView:
        """Return the newest view."""
        ...

    async def wait_view(self, after_sequence: int) -> FactView:
        """Return a view with a higher sequence, once there is one."""
        ...


async def wait_for_member_change(source: ViewSource, known: FactView) -> None:
    """Return once a view has other members or node facts; changes of endpoints are skipped."""
    view = known
    while view.members_sequence == known.members_sequence:
        view = await source.wait_view(view.sequence)


class Discovery(ViewSource, Protocol):
    """Gossip: what the other nodes publish, and this node's own facts."""

    def publish_service(self, service: ServiceKey, facts: ServiceFacts | None) -> str:
        """Publish this node's endpoints of a service; None: it has no task of it any more.

        Returns:
            The limit that they exceed, so that the earlier value stands; empty: none.
        """
        ...

    def publish_fact(self, name: str, value: bytes | None) -> None:
        """Publish another fact of this node; None withdraws it."""
        ...

    def evidence(self) -> tuple[WitnessEvidence, ...]:
        """Return the results of this node's own probes, at most one for each target."""
        ...

    async def wait_evidence(self, after: int) -> int:
        """Wait for a change of `evidence` with a number above `after`; return the newest number."""
        ...

    def set_keyring(self, keys: Iterable[GossipKey]) -> None:
        """Encrypt with the primary one of these keys from now on, and decrypt with all of them."""
        ...

    def join(self, seeds: Iterable[HostPort]) -> None:
        """Join gossip through these members; repeated until one responds."""
        ...

    def remove_nodes(self, node_ids: Iterable[NodeId]) -> None:
        """Forget nodes that an operator removed for good."""
        ...

    async def leave(self) -> None:
        """Tell the peers that this node leaves, and stop."""
        ...

    async def wait_until_propagated(self, service: ServiceKey) -> None:
        """Wait until the published state of a service has spread to all nodes, for at most 1 s."""
        ...
