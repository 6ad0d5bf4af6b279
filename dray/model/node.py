"""Defines a node's stored record, the information and usage it reports, and its condition.

The condition is the leader's assessment of the node's health.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from dray.model.extensions import TaintEffect, Toleration
from dray.model.members import ReachKind
from dray.model.mesh import MeshEntry
from dray.model.resources import NodeCapacity
from dray.model.values import StringMap
from dray.names import ClusterId, NodeId, TaskId


class Availability(enum.Enum):
    """The scheduling availability that the operator set for a node."""

    ACTIVE = 1
    PAUSE = 2
    """Accepts no new tasks; running ones stay."""
    DRAIN = 3
    """Accepts no new tasks; running ones move away, start-first."""


class NodeCondition(enum.Enum):
    """The leader's assessment of a node; docs/concepts/architecture.md has the table."""

    READY = 1
    ISOLATED = 2
    """The node's stream is up, its peers cannot reach it."""
    UNREACHABLE = 3
    """The node's stream is lost, some peer hears it."""
    STALLED = 4
    """The node's kernel accepts connections, nothing in user space answers."""
    AGENT_DOWN = 5
    """The node's kernel refuses connections: the daemon is gone, containers may live."""
    DOWN = 6
    UNKNOWN = 7
    """There is not enough evidence, so no action is taken."""


class FaultKind(enum.Enum):
    """A problem that a node reports in addition to its condition."""

    DISK_FULL = 1
    INODES_LOW = 2
    CLOCK_OFF = 3
    DOCKER_AWAY = 4
    LIVE_RESTORE_OFF = 5
    ONE_WAY_LINK = 6
    UDP_BLOCKED = 7
    NETWORK_BROKEN = 8
    CLONE = 9
    """Another daemon claims the same node id."""
    DAEMON_LATE = 10
    """The daemon's loops run late: the host is overloaded."""
    CERTIFICATE = 11
    """The node's certificate expires soon, has expired, or is rejected."""


UNPUBLISHED: Final = " is not published here: "
"""Separates the service ("shop/web") from the reason in a fault about an unpublished port."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A node fault: its kind, its start time, and a message with the next step.

    Attributes:
        kind: What is wrong.
        since_unix_s: When the fault began, by the node's clock.
        message: For display.
        unpublished: The services, as PROJECT/SERVICE, whose ports it keeps from being published.
        is_only_unpublished: The fault is about nothing but those ports.
        silent_peers: The addresses of the nodes that gossip reaches, but the tunnel does not.
    """

    kind: FaultKind
    since_unix_s: float
    message: str
    unpublished: tuple[str, ...] = ()
    is_only_unpublished: bool = False
    silent_peers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Platform:
    """What a node runs on, in the words of image platforms: "linux", "arm64", "v8"."""

    os: str = "linux"
    architecture: str = "amd64"
    variant: str = ""


@dataclass(frozen=True, slots=True)
class Taint:
    """A mark that keeps services without a toleration away from a node."""

    key: str
    value: str = ""
    effect: TaintEffect = TaintEffect.NO_SCHEDULE

    def is_tolerated(self, tolerations: tuple[Toleration, ...]) -> bool:
        """Return whether one of the tolerations matches; NO_EXECUTE also covers NO_SCHEDULE."""
        return any(
            toleration.key == self.key
            and toleration.value in ("", self.value)
            and self.effect in (TaintEffect.NO_SCHEDULE, toleration.effect)
            for toleration in tolerations
        )


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """The description that a node sends when it connects.

    Attributes:
        node_id: Permanent id, made at the node's first start.
        name: The node's name: a DNS label, unique in the cluster.
        life: Boot number of the daemon: max(persisted + 1, unix seconds).
        boot_id: The kernel's boot id.
        version: dray's version on it.
        advertise_address: IP address by which peers reach it.
        gossip_port: UDP and TCP port of gossip.
        platform: The node's platform.
        engine_version: Version of its Docker Engine; empty while Docker is unreachable.
        capacity: The node's allocatable resources.
        labels: Labels given on its command line; the registry's win over them.
        authority_id: Id of the cluster's CA that signed the certificate which it shows: filled in
            by the scheduler. Empty: the cluster issues none.
        engine_labels: Labels of its Docker Engine.
        wire_minor: Minor version of the wire that it speaks: filled in by the scheduler.
        awaits_last_snapshots: The node's host shuts down, its containers have stopped, and it waits
            for its volumes to be replicated.
        os_ids: `ID` and `ID_LIKE` of its os-release.
        missing_capabilities: The optional programs and kernel features that it lacks.
        sends_directly: The node takes a `TransferGrant`; always true.
        inspects_layers: The node responds to a `LayerQuery`; always true.
        is_shutting_down: The node's host shuts down, and it asks for its replicated volumes to be
            handed over.
        lacks_return_path: The node's kernel cannot keep the address of a client that another node
            forwards.
        has_public_ipv6: The node has a public IPv6 address.
    """

    node_id: NodeId
    name: str
    life: int
    boot_id: str
    version: str
    advertise_address: str
    gossip_port: int
    platform: Platform
    engine_version: str
    capacity: NodeCapacity
    labels: StringMap = ()
    authority_id: str = ""
    engine_labels: StringMap = ()
    wire_minor: int = 0
    awaits_last_snapshots: bool = False
    os_ids: tuple[str, ...] = ()
    missing_capabilities: tuple[str, ...] = ()
    sends_directly: bool = False
    inspects_layers: bool = False
    is_shutting_down: bool = False
    lacks_return_path: bool = False
    has_public_ipv6: bool = False


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A node's entry in the registry, as the store holds it.

    Attributes:
        node_id: The node's id.
        cluster_id: The id of the cluster that the node belongs to.
        name: The node's name.
        subnet: The node's share of the cluster's range, CIDR.
        subnet6: Always empty: its IPv6 share follows from `subnet`.
        labels: What the operator and the node's command line gave it.
        taints: The node's taints.
        availability: Active, paused or draining.
        certificate_sha256: Fingerprint of its certificate; empty without TLS.
        created_unix_s: When the node was registered.
        by: The user who changed it last; empty: unknown.
        is_manager: The node's role is manager: its host runs a scheduler, or did lately.
        key_sha256: SHA-256 of the public key that was last certified for it; empty: unknown.
        mesh: The node's address and keys; None: no node needs them from the leader.
    """

    node_id: NodeId
    cluster_id: ClusterId
    name: str
    subnet: str
    subnet6: str = ""
    labels: StringMap = ()
    taints: tuple[Taint, ...] = ()
    availability: Availability = Availability.ACTIVE
    certificate_sha256: str = ""
    created_unix_s: float = 0.0
    by: str = ""
    is_manager: bool = False
    key_sha256: str = ""
    mesh: MeshEntry | None = None

    @property
    def zone(self) -> str:
        """The node's label `zone`; empty: it has none."""
        return dict(self.labels).get("zone", "")


@dataclass(frozen=True, slots=True)
class MemoryKill:
    """A process of a task that the kernel killed for memory.

    Attributes:
        task_id: The task.
        used_bytes: What the process used; 0: unknown.
        is_over_limit: The container was over its own limit; otherwise the node was full.
    """

    task_id: TaskId
    used_bytes: int = 0
    is_over_limit: bool = False


@dataclass(frozen=True, slots=True)
class NodeUsage:
    """The resource usage of a whole node.

    Pressures are the share of time that some process waited, in thousandths.

    Attributes:
        cpu_millis: Used by everything on the host, average over the last interval.
        memory_bytes: Used by everything on the host.
        disk_bytes: Used in the file system of Docker's data.
        inodes_free: Inodes free there.
        pids: Processes.
        cpu_pressure_millis: PSI "some" of the CPU over 10 s.
        memory_pressure_millis: PSI "some" of memory over 10 s.
        io_pressure_millis: PSI "some" of I/O over 10 s.
        etcd_disk_full: The disk of /var/lib/etcd has no space for etcd's next WAL segment.
        memory_total_bytes: All memory of the host. 0: neither it nor the fields below have been
            measured yet.
        other_cpu_millis: CPU that programs other than tasks use beyond the system reserve, averaged
            over minutes.
        other_memory_bytes: Memory that they use beyond the system reserve.
        memory_fault: Why the node is under sustained memory pressure; empty: it is not.
        memory_missing_bytes: How much memory must be freed to end that fault.
        memory_kills: The kills for memory of the last minute, at most one per task.
    """

    cpu_millis: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    inodes_free: int = 0
    pids: int = 0
    cpu_pressure_millis: int = 0
    memory_pressure_millis: int = 0
    io_pressure_millis: int = 0
    etcd_disk_full: bool = False
    memory_total_bytes: int = 0
    other_cpu_millis: int = 0
    other_memory_bytes: int = 0
    memory_fault: str = ""
    memory_missing_bytes: int = 0
    memory_kills: tuple[MemoryKill, ...] = ()


@dataclass(frozen=True, slots=True)
class WitnessEvidence:
    """The result of one node's direct probes of another.

    The leader judges nodes only by such first-hand evidence, never by gossip hearsay.

    Attributes:
        reporter: Who probed.
        target: Who was probed.
        target_life: Boot number of the target that the probes were addressed to.
        reach: The probe result.
        since_s: Age of that finding when it was sent, seconds: how long reach has been the same.
        last_contact_s: Seconds since the reporter last heard from the target directly; None: not
            since it started.
        cut_off: The reporter believes that it is itself cut off. A label: it never suppresses the
            finding.
    """

    reporter: NodeId
    target: NodeId
    target_life: int
    reach: ReachKind
    since_s: float
    last_contact_s: float | None = None
    cut_off: bool = False
