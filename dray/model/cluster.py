"""Defines the stored records of the cluster, its gossip keys, service revisions and events."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from dray.images import is_sent, project_image_name, reference_for_copied_image, spare_image_name
from dray.model.encryption import NetworkEncryption
from dray.model.extensions import SessionAffinity
from dray.model.service import GLOBAL_KINDS, JOB_KINDS, ServiceSpec
from dray.model.state import Confinement, ContentRef, TaskSpecEntry
from dray.model.task import ServiceKey, ServiceRevision
from dray.model.values import StringMap
from dray.names import ClusterId, RequestId

__all__ = [
    "ClusterLimits",
    "ClusterRecord",
    "Event",
    "EventKind",
    "EventLevel",
    "GossipKey",
    "RevisionOutcome",
    "ServiceRecord",
    "SocketUser",
]

_ZONE_FAILOVER_DELAY_DEFAULT_S: Final = 120.0  # outlasts a router's restart


@dataclass(frozen=True, slots=True)
class ClusterLimits:
    """The limits of a cluster, set when it is created.

    Attributes:
        nodes_max: Nodes in the registry.
        tasks_per_node_max: Tasks of one node.
        events_max: Events kept.
        revisions_max: Revisions kept of one service.
        assignment_bytes_max: Size of one node's stored assignment.
        facts_bytes_max: Size of one node's gossip facts.
    """

    nodes_max: int = 10_000
    tasks_per_node_max: int = 508
    events_max: int = 10_000
    revisions_max: int = 20
    assignment_bytes_max: int = 1_048_576
    facts_bytes_max: int = 32_768


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """The cluster itself, as `/dray/v1/cluster` holds it.

    Attributes:
        cluster_id: Random id, made once by `dray init`.
        generation: Raised by every restore from a backup, from 1.
        range_cidr: Range that the nodes' subnets come from.
        node_prefix_length: Prefix length of a node's subnet.
        vip_range_cidr: Range of the services' virtual IPs.
        range6_cidr: IPv6 range; empty: IPv6 is off.
        min_version: Oldest version of dray that may connect.
        limits: Limits.
        created_unix_s: When the cluster was created.
        failover_delay_s: How long a node must be down before its tasks are replaced, unless their
            service has a delay of its own.
        protected_labels: Label keys that nodes cannot give themselves, with `*` for any text.
        encryption: The encryption of container traffic between nodes; None: it was never switched
            on.
        zone_failover_delay_s: The failover delay of a zone that is cut off; None: the default.
        instance_ids: The instances that it was restored from, and last its own. Empty: each
            generation is one.
        has_explicit_failover_delay: A user has set it, so even 0 applies to replicated volumes.
    """

    cluster_id: ClusterId
    generation: int = 1
    range_cidr: str = "10.192.0.0/11"
    node_prefix_length: int = 23
    vip_range_cidr: str = "10.224.0.0/16"
    range6_cidr: str = ""
    min_version: str = ""
    limits: ClusterLimits = ClusterLimits()
    created_unix_s: float = 0.0
    failover_delay_s: float = 0.0
    protected_labels: tuple[str, ...] = ()
    encryption: NetworkEncryption | None = None
    zone_failover_delay_s: float | None = None
    instance_ids: tuple[str, ...] = ()
    has_explicit_failover_delay: bool = False

    def choose_failover_delay_s(
        self, service_delay_s: float | None, *, is_zone_cut_off: bool
    ) -> float:
        """Return how long a service waits for a node that is down; its own delay has priority."""
        if service_delay_s is not None:
            return service_delay_s
        if not is_zone_cut_off:
            return self.failover_delay_s
        zone_delay_s = self.zone_failover_delay_s
        return max(
            self.failover_delay_s,
            _ZONE_FAILOVER_DELAY_DEFAULT_S if zone_delay_s is None else zone_delay_s,
        )


@dataclass(frozen=True, slots=True)
class GossipKey:
    """A key of the gossip keyring; its material never shows in `repr` or logs.

    Attributes:
        key_id: Number sent in clear with every datagram, 0 to 255.
        material: 32 bytes (AES-256-GCM).
        primary: Whether the key encrypts new datagrams; every key decrypts.
    """

    key_id: int
    material: bytes
    primary: bool = False

    def __repr__(self) -> str:
        """Return the key's number, never its material."""
        size = len(self.material)
        return f"GossipKey(key_id={self.key_id}, material=<{size} bytes>, primary={self.primary})"


class RevisionOutcome(enum.Enum):
    """Whether a revision of a service served."""

    UNKNOWN = 1
    """An older release of dray stored it, or its tasks were not reported."""
    SERVED = 2
    """The revision was rolled out, and its tasks ran."""
    FAILED = 3
    """The revision's tasks, its update or a job that it depends on failed."""
    NEVER_SERVED = 4
    """The revision was replaced before it was rolled out."""


@dataclass(frozen=True, slots=True)
class SocketUser:
    """A user who has changed a service that mounts Docker's socket.

    Attributes:
        name: The user's name.
        is_admin: The user was an admin then. The role decides who can replace a removed user.
        is_tenant: The user was a tenant then.
    """

    name: str
    is_admin: bool = False
    is_tenant: bool = False


@dataclass(frozen=True, slots=True)
class ServiceRecord:
    """One revision in a service's history.

    Attributes:
        project: The project.
        spec: The desired state.
        revision: The revision's number.
        created_unix_s: When the revision was accepted.
        request_id: The request that created it.
        vip: The service's virtual IP; empty with DNSRR.
        reverted_from: The revision that this content was restored from; 0: none.
        by: The user who made it; empty: unknown.
        is_restart: The revision has the content of the one before, and replaces its tasks.
        outcome: Whether the revision served, recorded when the next revision replaced it.
        socket_users: The revision's tasks use Docker's socket with the rights that all of these
            have; empty: those of `by`.
        git_commit: The commit that a sync deployed it from; empty: no sync created it.
        confinement: The restrictions of a tenant's revision. None: the project was not a tenant's
            when the revision was made.
        stopped_replicas: The replicas that it had before `dray stop`; 0: not stopped that way.
        stays_stopped: `dray scale` or its file set it to 0, so `dray start` starts it only by name.
        changed_contents: The paths of the secrets and configs whose new content it brought.
        restarted_revision: Tasks of revisions before this one stop, and start again in their
            containers; 0: none do.
        skips_comparison: The update to it is not compared with the old revision's requests.
        files: The contents of its configs and of its copies of mounted files. An entry without a
            digest stands for a content that an earlier release has not kept.
    """

    project: str
    spec: ServiceSpec
    revision: ServiceRevision
    created_unix_s: float
    request_id: RequestId
    vip: str = ""
    reverted_from: int = 0
    by: str = ""
    is_restart: bool = False
    outcome: RevisionOutcome = RevisionOutcome.UNKNOWN
    socket_users: tuple[SocketUser, ...] = ()
    git_commit: str = ""
    confinement: Confinement | None = None
    stopped_replicas: int = 0
    stays_stopped: bool = False
    changed_contents: tuple[str, ...] = ()
    restarted_revision: int = 0
    skips_comparison: bool = False
    files: tuple[ContentRef, ...] = ()

    @property
    def has_project_image(self) -> bool:
        """Whether nodes keep its image under `dray.images.project_image_name`."""
        return self.confinement is not None and self.confinement.has_project_image

    @property
    def local_image_names(self) -> tuple[str, ...]:
        """The names under which nodes keep its image: as pulled, and as copied from a node."""
        reference = self.spec.pinned_image.reference
        names = dict.fromkeys((reference, reference_for_copied_image(reference)))
        if self.has_project_image:
            return tuple(project_image_name(self.project, name) for name in names)
        return (*names, spare) if (spare := self.spare_image_name) else tuple(names)

    @property
    def spare_image_name(self) -> str:
        """The name of its image's copies, if nothing else ties them to it; otherwise empty."""
        reference = self.spec.task.container.image.reference
        if self.spec.image_pin is not None or self.has_project_image or is_sent(reference):
            return ""
        return spare_image_name(self.project, reference)

    def awaits_restart(self, task_revision: int) -> bool:
        """Return whether a task of an equivalent revision has yet to be restarted in place."""
        return task_revision < self.restarted_revision

    @property
    def spec_entry(self) -> TaskSpecEntry:
        """What the revision's tasks run, as nodes get it."""
        spec, container = self.spec, self.spec.task.container
        may_name_labels = container.placeholders or container.configs or container.secrets
        return TaskSpecEntry(
            ServiceKey(self.project, spec.name),
            self.revision,
            spec.pinned_task,
            spec.ports,
            spec.depends_on,
            is_job=spec.mode.kind in JOB_KINDS,
            singleton=spec.dray.singleton,
            client_ip_affinity=spec.dray.session_affinity is SessionAffinity.CLIENT_IP,
            is_global=spec.mode.kind in GLOBAL_KINDS,
            labels=spec.labels if may_name_labels else (),
            sleeps=spec.dray.autoscale is not None and not spec.dray.autoscale.replicas_min,
            confinement=self.confinement,
            prefer_same_zone=spec.dray.prefer_same_zone,
            on_unhealthy=spec.dray.unhealthy_action,
            unavailable_max=spec.dray.unavailable_max,
            has_ingress=bool(spec.dray.ingress),
            is_attached=spec.dray.run is not None and spec.dray.run.is_attached,
            keeps_container=spec.keeps_containers,
            files=self.files,
        )


class EventLevel(enum.Enum):
    """The severity of an event."""

    INFO = 1
    WARNING = 2
    ERROR = 3


class EventKind(enum.Enum):
    """What kind of thing happened."""

    PROJECT = 1
    SERVICE = 2
    TASK = 3
    NODE = 4
    ROLLOUT = 5
    JOB = 6
    VOLUME = 7
    LEADER = 8
    CLUSTER = 9


@dataclass(frozen=True, slots=True)
class Event:
    """An entry in the cluster's event log.

    Attributes:
        sequence: Number within the cluster; only grows.
        unix_s: When the event happened.
        kind: What the event is about.
        level: The event's severity.
        subject: The object's display name: "shop/web.2", "node n3".
        message: One sentence.
        reason: A constant phrase that programs can match: "node down", "image not found".
        fields: Further facts by name.
        by: The user whose request caused it; empty: unknown, or none.
    """

    sequence: int
    unix_s: float
    kind: EventKind
    level: EventLevel
    subject: str
    message: str
    reason: str = ""
    fields: StringMap = ()
    by: str = ""
