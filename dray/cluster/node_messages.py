"""Defines dataclasses for the messages between a node and the leader (`NodeService.Session`).

Both ends use these classes. Each mirrors the message of the same name in `node.proto`, field by
field; `dray.convert.node_messages` converts them.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from dray.addresses import HostPort
from dray.cluster.backup_jobs import BackupJob, RepositoryDirectory
from dray.cluster.port_reports import PortQuery, PortReport
from dray.cluster.replication import ReplicaSession
from dray.cluster.upgrades import UpgradeOrder, UpgradeReport
from dray.model import (
    Assignment,
    AttemptReport,
    ClusterRecord,
    Epoch,
    Fault,
    GossipKey,
    IngressRoute,
    MeshPeer,
    NetworkEncryption,
    NodeCapacity,
    NodeInfo,
    NodePaths,
    NodeRecord,
    NodeUsage,
    ProjectParts,
    RouteRequests,
    ServiceKey,
    SlotKey,
    StoreRevision,
    TaskSpecEntry,
    TaskUsage,
    WireGuardKey,
    WitnessEvidence,
)
from dray.names import NodeId, SchedulerId, TaskId
from dray.views import (
    CopyOptions,
    DnsQuery,
    ExecStart,
    ImageFetch,
    ImageIdentity,
    ImageLookup,
    ImageQuery,
    LogQuery,
    Orphan,
    PortTarget,
    StorageQuery,
    StorageRemoval,
    UsageQuery,
)

__all__ = [
    "GRANT_S",
    "REBOOTED_REASON",
    "AssignmentPush",
    "AssignmentResult",
    "AttemptReports",
    "Down",
    "EncryptionReport",
    "EvidenceReport",
    "FaultReport",
    "Goodbye",
    "GoodbyeKind",
    "Grant",
    "GrantClaim",
    "GrantReply",
    "GrantRequest",
    "Hello",
    "IngressCertificate",
    "IngressConfig",
    "IngressReport",
    "IngressTarget",
    "KeptVolumeReport",
    "LoadedRoutes",
    "MembersQuery",
    "MetricsQuery",
    "NodeConfig",
    "NodeVolume",
    "NotLeader",
    "OpenRelay",
    "OrphanReport",
    "Ping",
    "Pong",
    "ProjectImageRequest",
    "PullProgress",
    "Refused",
    "RefusedReason",
    "Rejoin",
    "ReleaseVolumes",
    "RemoveOrphans",
    "RemoveVolumes",
    "RequestReport",
    "Resync",
    "SpecPush",
    "Up",
    "UsageReport",
    "VolumeReport",
    "Welcome",
]

GRANT_S: Final = 10.0  # lease duration of a singleton, from the node's request
REBOOTED_REASON: Final = "the node has rebooted; waiting for the Docker Engine"
"""Marks an attempt that is still reported as running, since only the engine can end it."""


class GoodbyeKind(enum.Enum):
    """How a node leaves."""

    RESTART = 1
    """The daemon restarts. Its containers keep running, and no task is moved."""
    SHUTDOWN = 2
    """The node leaves for good. Its tasks are moved first, start-first."""
    REBOOT = 3
    """The host restarts. Its containers are started again afterwards; no task is moved yet."""


class RefusedReason(enum.Enum):
    """Why a node may not connect."""

    WRONG_CLUSTER = 1
    CLONE = 2
    TOO_OLD = 3
    LEADER_TOO_OLD = 4
    NAME_TAKEN = 5
    NOT_REGISTERED = 6
    REMOVED = 7
    CLUSTER_FULL = 8
    OLD_EPOCH = 9
    PROTOCOL = 10


# ---- up: from the node


@dataclass(frozen=True, slots=True)
class Hello:
    """A node's first message: its identity and last known cluster state.

    Attributes:
        node: The node.
        generation: Generation of the cluster that it last knew; 0: none.
        wire_minor: Minor version of its wire protocol.
        min_version: Oldest version of dray that it can work with; empty: any.
        epoch: Highest epoch that it has seen; None: none.
        assignment_mod_revision: Store revision of the assignment that it holds, or None.
        assignment_epoch: Epoch of that assignment.
        last_leader: What its probes found about the host of the last leader that it knew.
        last_leader_epoch: Epoch of that leader.
        is_new: It asks to be registered.
    """

    node: NodeInfo
    generation: int = 0
    wire_minor: int = 0
    min_version: str = ""
    epoch: Epoch | None = None
    assignment_mod_revision: StoreRevision | None = None
    assignment_epoch: Epoch | None = None
    last_leader: WitnessEvidence | None = None
    last_leader_epoch: Epoch | None = None
    is_new: bool = False


@dataclass(frozen=True, slots=True)
class PullProgress:
    """Progress of an image pull, in bytes; a total of 0 is unknown."""

    reference: str
    done_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True)
class AttemptReports:
    """The newest attempt of each of the node's tasks, complete or only what changed, and all pulls.

    Times are by the node's clock, which showed `sent_unix_s` (0: unknown) when this was sent.
    """

    is_complete: bool
    attempts: tuple[AttemptReport, ...] = ()
    forgotten_tasks: tuple[TaskId, ...] = ()
    pulls: tuple[PullProgress, ...] = ()
    sent_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class UsageReport:
    """Resource usage; None means unchanged."""

    is_complete: bool
    node: NodeUsage | None = None
    tasks: tuple[TaskUsage, ...] = ()
    capacity: NodeCapacity | None = None


@dataclass(frozen=True, slots=True)
class RequestReport:
    """Request counts of the node's proxy: complete on a new stream, then only changes."""

    routes: tuple[RouteRequests, ...] = ()


@dataclass(frozen=True, slots=True)
class EncryptionReport:
    """The last step of the network's encryption that the node has tried, and what failed."""

    step: int = 0
    setup_problem: str = ""
    test_problem: str = ""
    keys: tuple[WireGuardKey, ...] = ()
    paths: NodePaths | None = None


@dataclass(frozen=True, slots=True)
class FaultReport:
    """All faults of the node."""

    faults: tuple[Fault, ...] = ()


@dataclass(frozen=True, slots=True)
class EvidenceReport:
    """What the node's own probes found about other nodes, complete or only what changed."""

    is_complete: bool
    evidence: tuple[WitnessEvidence, ...] = ()


@dataclass(frozen=True, slots=True)
class Pong:
    """The response to a ping."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The node leaves. With SHUTDOWN it waits at most `drain_timeout_s` for its tasks to move."""

    kind: GoodbyeKind
    drain_timeout_s: float = 0.0


@dataclass(frozen=True, slots=True)
class AssignmentResult:
    """Whether the node accepted an assignment, and the reason if not."""

    epoch: Epoch
    mod_revision: StoreRevision
    is_accepted: bool
    reason: str = ""


@dataclass(frozen=True, slots=True)
class OrphanReport:
    """All containers on the node that no assignment explains."""

    orphans: tuple[Orphan, ...] = ()


@dataclass(frozen=True, slots=True)
class NodeVolume:
    """A named volume on the node; `key` is its key under `volumes:`, `name` is Docker's.

    An anonymous volume has an `AnonymousVolumeKey`, and `used_unix_s`: the last start or exit with
    it. It `is_dispensable` if it has no files, or if its slot now runs without it.
    """

    project: str
    key: str
    name: str
    driver: str = ""
    created_unix_s: float = 0.0
    used_unix_s: float = 0.0
    is_dispensable: bool = False


@dataclass(frozen=True, slots=True)
class VolumeReport:
    """Named volumes of the cluster's projects on the node, complete or only what changed."""

    is_complete: bool
    volumes: tuple[NodeVolume, ...] = ()
    gone: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class KeptVolumeReport:
    """The volumes that the node protects from `docker volume prune`, and those it has released."""

    kept: tuple[NodeVolume, ...] = ()
    released: tuple[NodeVolume, ...] = ()


@dataclass(frozen=True, slots=True)
class LoadedRoutes:
    """The routes of one service, by `IngressTarget.digest`; `error`: why the proxy rejects them."""

    service: ServiceKey
    digest: bytes = b""
    error: str = ""


@dataclass(frozen=True, slots=True)
class IngressReport:
    """The routes that the node's proxy last accepted, and why it rejects newer ones, if it does."""

    services: tuple[LoadedRoutes, ...] = ()
    error: str = ""


@dataclass(frozen=True, slots=True)
class GrantClaim:
    """A lease claim for a singleton task; `is_held`: the task has an unexpired lease."""

    task_id: TaskId
    slot: SlotKey
    is_held: bool = False


@dataclass(frozen=True, slots=True)
class GrantRequest:
    """Requests leases to run singleton tasks for `GRANT_S` from now.

    If `is_complete`, the leases of tasks that are not listed are released.
    """

    sequence: int
    is_complete: bool
    claims: tuple[GrantClaim, ...] = ()


Up: TypeAlias = (
    Hello
    | AttemptReports
    | UsageReport
    | FaultReport
    | EvidenceReport
    | Pong
    | Goodbye
    | AssignmentResult
    | OrphanReport
    | VolumeReport
    | KeptVolumeReport
    | IngressReport
    | PortReport
    | GrantRequest
    | RequestReport
    | EncryptionReport
    | UpgradeReport
)


# ---- down: from the scheduler


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """What a node needs to know about itself and the cluster. Always sent complete."""

    record: NodeRecord
    keyring: tuple[GossipKey, ...] = ()
    gossip_seeds: tuple[HostPort, ...] = ()
    schedulers: tuple[HostPort, ...] = ()
    removed_nodes: tuple[NodeId, ...] = ()
    authorities: tuple[str, ...] = ()
    encryption: NetworkEncryption | None = None
    mesh_peers: tuple[MeshPeer, ...] = ()
    range6_cidr: str | None = None


@dataclass(frozen=True, slots=True)
class Welcome:
    """The node is connected to the leader."""

    cluster: ClusterRecord
    config: NodeConfig
    scheduler_id: SchedulerId
    version: str = ""
    wire_minor: int = 0
    leader_node_id: NodeId | None = None


@dataclass(frozen=True, slots=True)
class NotLeader:
    """This scheduler is not the leader; the stream closes. `leader` is None if unknown."""

    leader: HostPort | None = None
    epoch: Epoch | None = None


@dataclass(frozen=True, slots=True)
class Refused:
    """The node may not connect; the stream ends."""

    reason: RefusedReason
    message: str
    retry_after_s: float = 0.0


@dataclass(frozen=True, slots=True)
class AssignmentPush:
    """A node's assignment and what its tasks' projects need, one entry per project.

    On the wire its `specs` hold only the revisions that this stream has not carried yet.
    """

    assignment: Assignment
    projects: tuple[ProjectParts, ...] = ()


@dataclass(frozen=True, slots=True)
class SpecPush:
    """Service revisions sent ahead of the assignment that uses them."""

    specs: tuple[TaskSpecEntry, ...] = ()


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks for a `Pong`."""

    sequence: int


@dataclass(frozen=True, slots=True)
class MembersQuery:
    """Asks for the node's view of all gossip members."""


@dataclass(frozen=True, slots=True)
class MetricsQuery:
    """Asks for the node's Prometheus metrics."""


@dataclass(frozen=True, slots=True)
class ProjectImageRequest:
    """A tenant's request about the images of one project; exactly one of the three is set."""

    project: str
    load: ImageIdentity | None = None
    fetch: ImageFetch | None = None
    query: ImageQuery | None = None


@dataclass(frozen=True, slots=True)
class OpenRelay:
    """Asks the node to open a relay stream for one operation; an unknown one sets no field."""

    relay_id: bytes = b""
    logs: LogQuery | None = None
    exec: ExecStart | None = None
    copy_from: CopyOptions | None = None
    copy_to: CopyOptions | None = None
    members: MembersQuery | None = None
    dns: DnsQuery | None = None
    load_image: ImageIdentity | None = None
    fetch_image: ImageFetch | None = None
    connect: PortTarget | None = None
    storage: StorageQuery | None = None
    remove_storage: StorageRemoval | None = None
    usage: UsageQuery | None = None
    inspect_images: ImageQuery | None = None
    save_image: ImageLookup | None = None
    project_images: ProjectImageRequest | None = None
    backup: BackupJob | None = None
    serve_repository: RepositoryDirectory | None = None
    replicas: ReplicaSession | None = None
    metrics: MetricsQuery | None = None
    check_ports: PortQuery | None = None


@dataclass(frozen=True, slots=True)
class Resync:
    """Asks for complete reports again."""

    reason: str


@dataclass(frozen=True, slots=True)
class RemoveOrphans:
    """Tells the node to remove these orphaned containers."""

    task_ids: tuple[TaskId, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveVolumes:
    """Tells the node to remove Docker volumes that it made for a project."""

    project: str
    names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ReleaseVolumes:
    """All volumes of the node that no deployed project has; it protects the others."""

    names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Rejoin:
    """Tells the node to rejoin its cluster, which is switching to certificates."""

    scheduler: HostPort
    token: str = field(repr=False)
    is_manager: bool = False


@dataclass(frozen=True, slots=True)
class IngressTarget:
    """An ingress route and its target service.

    Attributes:
        service: The service.
        vip: Its virtual IP; empty: it has none.
        route: The route.
        wait_s: How long a request waits for a container that accepts a connection; 0: 10 s.
        digest: Identifies all routes of the service; the node returns it in `IngressReport`.
    """

    service: ServiceKey
    vip: str
    route: IngressRoute
    wait_s: int = 0
    digest: bytes = b""


@dataclass(frozen=True, slots=True)
class IngressCertificate:
    """A certificate chain for the proxies and its private key, as PEM.

    It is served only for `host`, whatever other names it has. Older leaders leave that empty.
    """

    chain: bytes
    private_key: bytes = field(repr=False)
    host: str = ""


@dataclass(frozen=True, slots=True)
class IngressConfig:
    """The configuration of the node's proxy; always sent complete.

    Attributes:
        targets: The routes of all services.
        certificates: For their host names.
        thumbprint: Of the cluster's account at the CA; empty: there is none.
        is_served: The node runs a proxy; otherwise the other fields are empty.
        has_access_log: It logs each request.
        trusted_proxies: As in `dray.cluster.ingress.ProxyOptions`, like the next two.
        proxy_protocol_from: Networks that may send the PROXY protocol.
        kept_headers: Request headers with an underscore or a dot that are not dropped.
    """

    targets: tuple[IngressTarget, ...] = ()
    certificates: tuple[IngressCertificate, ...] = ()
    thumbprint: str = ""
    is_served: bool = False
    has_access_log: bool = False
    trusted_proxies: tuple[str, ...] = ()
    proxy_protocol_from: tuple[str, ...] = ()
    kept_headers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Grant:
    """The response to a lease claim: granted (0), or held by another task for at most `wait_s`."""

    task_id: TaskId
    wait_s: float = 0.0


@dataclass(frozen=True, slots=True)
class GrantReply:
    """Which singletons may run for `GRANT_S + extension_s` from when the request was sent."""

    sequence: int
    grants: tuple[Grant, ...] = ()
    extension_s: float = 0.0


Down: TypeAlias = (
    Welcome
    | NotLeader
    | Refused
    | AssignmentPush
    | SpecPush
    | Ping
    | NodeConfig
    | OpenRelay
    | Resync
    | RemoveOrphans
    | RemoveVolumes
    | ReleaseVolumes
    | Rejoin
    | IngressConfig
    | GrantReply
    | UpgradeOrder
)
