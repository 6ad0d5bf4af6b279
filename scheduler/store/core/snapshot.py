"""Defines `Snapshot`, an immutable view of the whole store at one revision.

A scheduling round plans from a `Snapshot` and commits with compare-and-swap on its mod revisions,
so that concurrent changes are never overwritten.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from dray.addresses import ADDRESSES_MAX, HostPort
from dray.cluster.mesh import parse_public_addresses
from dray.cluster.ports import API_PORT
from dray.model import (
    Assignment,
    ClusterRecord,
    ContentRef,
    EnvVar,
    Event,
    GossipKey,
    NodeRecord,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    SlotKey,
    StoreRevision,
)
from dray.names import NodeId, SchedulerId
from dray.scheduler.store.core.alert_records import AlertTargetRecord, ProblemLog
from dray.scheduler.store.core.dns_records import DnsZoneRecord, DnsZoneStatus
from dray.scheduler.store.core.kept_records import KeptTask, ReplacedSlots
from dray.scheduler.store.core.preview_records import PREVIEW_LABEL
from dray.scheduler.store.core.records import (
    AuthorityRecord,
    CronVerdict,
    DeployKeyRecord,
    IngressKey,
    JobVerdict,
    LeaderRecord,
    MoveRecord,
    MovesRecord,
    NodeVerdict,
    PendingRecord,
    ProjectRecord,
    RebalancingRecord,
    RolloutVerdict,
    RunVerdict,
    ScalingVerdict,
    SchedulerRecord,
    SealingRecord,
    SyncRecord,
    TokenRecord,
    VolumePin,
)
from dray.scheduler.store.core.release_records import ReleaseRecord
from dray.scheduler.store.core.usage_records import PortsVerdict, UsageRecord
from dray.scheduler.store.core.volume_records import (
    BackupStatus,
    BackupTargetRecord,
    DatabasePin,
    ProtectionRecord,
)
from dray.scheduler.store.core.web_records import WebRecord, WebSessionRecord
from dray.views import (
    EntryDecision,
    EntrySettings,
    Reboot,
    Silence,
    TagPin,
    Takeover,
    Upgrade,
    User,
)


@dataclass(frozen=True, slots=True, order=True)
class VolumeKey:
    """A named volume of a project, by its Docker name."""

    project: str
    volume: str


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader, and the revisions of its key; the create revision is part of its epoch."""

    record: LeaderRecord
    create_revision: StoreRevision
    mod_revision: StoreRevision


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The store at one revision, without config and secret bytes and stored responses.

    Attributes:
        cluster: The cluster itself.
        revision: Store revision of the view.
        services: The newest revision of every service that should run, with the autoscaler's
            replica count. Tasks of a service that is not here must stop.
        revisions: Older revisions, for tasks that still run them and for users. The newest one is
            in `services`, and moves here when another one follows or the service is removed.
        assignments: What every node should run. A node without one was never assigned anything:
            that is *unknown*, not empty.
        volume_pins: The nodes that hold volumes' data.
        rollouts: The state of services' rollouts.
        job_verdicts: The results of jobs' slots that ended.
        projects: The projects, without their services.
        releases: The stored releases, by project and number; see `releases.list_releases`.
        contents: Configs, secrets and credentials without their bytes, by key of the store.
        leader: The leader; None: there was none at that revision.
        schedulers: The running schedulers.
        subnets: Nodes by the position of their subnet in the cluster's range.
        vips: Services by their address in the services' range.
        node_verdicts: The leader's records of nodes that are down or removed.
        scalings: The decisions of automatic scaling; `services` has their numbers already.
        usage: The measured history of services.
        port_verdicts: What the tasks of services were seen to listen on.
        kept_tasks: The stopped tasks whose containers their nodes keep.
        replaced_slots: The slots whose replaced containers each node keeps, if they have files.
        database_pins: The nodes of databases in containers, or in anonymous volumes.
        drains: The slots that each drained node had, and that were not failing; see `drain_key`.
        cron_verdicts: The progress of jobs' schedules.
        run_verdicts: The results of jobs' last runs, by job and number.
        events: The events in each slot of the ring buffer.
        pending: Large changes of projects whose writes are still being applied, by project. The
            snapshot contains them completely.
        environments: Large environments that are stored separately, by key of the store.
        environment_keys: The environment of each revision that refers to one, by key.
        authority: The cluster's own CAs; None: it issues no certificates.
        sealing: The encryption keys of secrets; None: they were never rotated.
        moving: The target of a migration to mTLS; None: there is none.
        rebalancing: Users' rebalancing settings and requests, or None.
        moves: The leader's rebalancing state, or None.
        sealed_by: Number of the key that encrypted each record with a secret, by key
            of the store; 0: none did.
        deploy_keys: Deploy keys by id.
        tokens: Join tokens by id.
        users: The users by name.
        ingress_keys: The keys of the cluster's proxies by name, with their certificates.
        syncs: The git branches that projects follow, by project.
        backup_targets: The places for backups, by name.
        backup_statuses: The results of the backup policies of volumes.
        protection: The defaults for backups, replicas and failover; None: there are none.
        dns_zones: The public DNS names that were handed over, by zone.
        dns_statuses: What their providers last reported, by zone.
        alert_targets: The URLs that are notified of problems, by name.
        silences: The silences, also expired ones, by the last part of their key.
        takeovers: The latest takeover from `docker compose`, by project.
        tag_pins: What image tags mean, by project; also of projects that were removed.
        upgrade: The latest upgrade of dray, or None.
        reboot: The latest rolling reboot of the hosts, or None.
        clock_ahead_ms: The last leader's wall clock minus planner time.
        web: The settings of the shared dashboard, or None.
        web_sessions: Its sessions and links, also ended ones, by the SHA-256 of their secret.
        mod_revisions: Mod revision of every existing key, for compare-and-set.
        damaged: Keys whose values cannot be read, and why. Of the other mappings only
            `mod_revisions` has them. For a damaged node `nodes` has a paused entry with its name
            and subnet.
    """

    cluster: ClusterRecord
    revision: StoreRevision
    services: Mapping[ServiceKey, ServiceRecord] = field(default_factory=dict)
    revisions: Mapping[tuple[ServiceKey, ServiceRevision], ServiceRecord] = field(
        default_factory=dict
    )
    nodes: Mapping[NodeId, NodeRecord] = field(default_factory=dict)
    assignments: Mapping[NodeId, Assignment] = field(default_factory=dict)
    volume_pins: Mapping[VolumeKey, VolumePin] = field(default_factory=dict)
    rollouts: Mapping[ServiceKey, RolloutVerdict] = field(default_factory=dict)
    job_verdicts: Mapping[SlotKey, JobVerdict] = field(default_factory=dict)
    projects: Mapping[str, ProjectRecord] = field(default_factory=dict)
    contents: Mapping[str, ContentRef] = field(default_factory=dict)
    keyring: tuple[GossipKey, ...] = ()
    leader: Leader | None = None
    schedulers: Mapping[SchedulerId, SchedulerRecord] = field(default_factory=dict)
    node_names: Mapping[str, NodeId] = field(default_factory=dict)
    subnets: Mapping[int, NodeId] = field(default_factory=dict)
    vips: Mapping[str, ServiceKey] = field(default_factory=dict)
    node_verdicts: Mapping[NodeId, NodeVerdict] = field(default_factory=dict)
    cron_verdicts: Mapping[ServiceKey, CronVerdict] = field(default_factory=dict)
    scalings: Mapping[ServiceKey, ScalingVerdict] = field(default_factory=dict)
    run_verdicts: Mapping[tuple[ServiceKey, int], RunVerdict] = field(default_factory=dict)
    events: Mapping[int, tuple[Event, ...]] = field(default_factory=dict)
    pending: Mapping[str, PendingRecord] = field(default_factory=dict)
    environments: Mapping[str, tuple[EnvVar, ...]] = field(default_factory=dict)
    environment_keys: Mapping[str, str] = field(default_factory=dict)
    authority: AuthorityRecord | None = None
    sealing: SealingRecord | None = None
    moving: MoveRecord | None = None
    rebalancing: RebalancingRecord | None = None
    moves: MovesRecord | None = None
    sealed_by: Mapping[str, int] = field(default_factory=dict)
    deploy_keys: Mapping[str, DeployKeyRecord] = field(default_factory=dict)
    tokens: Mapping[str, TokenRecord] = field(default_factory=dict)
    users: Mapping[str, User] = field(default_factory=dict)
    ingress_keys: Mapping[str, IngressKey] = field(default_factory=dict)
    syncs: Mapping[str, SyncRecord] = field(default_factory=dict)
    backup_targets: Mapping[str, BackupTargetRecord] = field(default_factory=dict)
    backup_statuses: Mapping[VolumeKey, BackupStatus] = field(default_factory=dict)
    dns_zones: Mapping[str, DnsZoneRecord] = field(default_factory=dict)
    dns_statuses: Mapping[str, DnsZoneStatus] = field(default_factory=dict)
    alert_targets: Mapping[str, AlertTargetRecord] = field(default_factory=dict)
    silences: Mapping[str, Silence] = field(default_factory=dict)
    problem_log: ProblemLog | None = None
    upgrade: Upgrade | None = None
    reboot: Reboot | None = None
    takeovers: Mapping[str, Takeover] = field(default_factory=dict)
    clock_ahead_ms: int = 0
    web: WebRecord | None = None
    web_sessions: Mapping[str, WebSessionRecord] = field(default_factory=dict)
    usage: Mapping[ServiceKey, UsageRecord] = field(default_factory=dict)
    drains: Mapping[NodeId, frozenset[str]] = field(default_factory=dict)
    port_verdicts: Mapping[ServiceKey, PortsVerdict] = field(default_factory=dict)
    kept_tasks: Mapping[SlotKey, KeptTask] = field(default_factory=dict)
    database_pins: Mapping[SlotKey, DatabasePin] = field(default_factory=dict)
    tag_pins: Mapping[str, tuple[TagPin, ...]] = field(default_factory=dict)
    replaced_slots: Mapping[NodeId, ReplacedSlots] = field(default_factory=dict)
    mod_revisions: Mapping[str, StoreRevision] = field(default_factory=dict)
    damaged: Mapping[str, str] = field(default_factory=dict)
    protection: ProtectionRecord | None = None
    entry: EntrySettings | None = None
    entry_decision: EntryDecision | None = None
    releases: Mapping[tuple[str, int], ReleaseRecord] = field(default_factory=dict)

    def is_preview(self, project: str) -> bool:
        """Return whether a project is a sync's preview, or its name is reserved for one."""
        sync = self.syncs.get(project)
        if sync is None or sync.preview is None:
            return False
        record = self.projects.get(project)
        return record is None or PREVIEW_LABEL in record.spec.labels

    def is_in_scope(self, project: str, named: str) -> bool:
        """Return whether a report on `named` covers a project; one on all ("") omits previews."""
        return project == named if named else not self.is_preview(project)

    def list_uncreated_slots(self, record: ServiceRecord) -> list[int]:
        """Return the slots of a stopped service that are to have a container, and have none."""
        return [
            number
            for number in range(1, record.stopped_replicas + 1 if record.creates_container else 0)
            if (kept := self.kept_tasks.get(SlotKey(record.project, record.spec.name, number)))
            is None
            or kept.service_revision != record.revision
        ]

    def service_revision(self, key: ServiceKey, revision: ServiceRevision) -> ServiceRecord | None:
        """Return a revision of a service, the newest or an older one; None: it is not kept."""
        newest = self.services.get(key)
        if newest is not None and newest.revision == revision:
            return newest
        return self.revisions.get((key, revision))

    @property
    def scheduler_addresses(self) -> tuple[str, ...]:
        """Where schedulers are reached, the leader's first."""
        addresses = [record.address for _, record in sorted(self.schedulers.items())]
        if self.leader is not None:
            addresses.insert(0, self.leader.record.address)
        return tuple(dict.fromkeys(addresses))[:ADDRESSES_MAX]

    @property
    def public_addresses(self) -> tuple[str, ...]:
        """Where managers are reached from outside; also those that are down, which may return."""
        managers = [node for node in self.nodes.values() if node.is_manager]
        # Each one's first address comes before any second one, which may be of another family.
        ranked = sorted(
            item for node in managers for item in enumerate(parse_public_addresses(node))
        )
        addresses = (str(HostPort(host, API_PORT)) for _, host in ranked)
        return tuple(dict.fromkeys(addresses))[:ADDRESSES_MAX]


class IndexKey:
    """A cache key of the mappings that an index depends on; snapshots share unchanged ones."""

    def __init__(self, snapshot: Snapshot, parts: tuple[object, ...]) -> None:
        self.snapshot = snapshot
        self._parts = parts  # kept alive, so that their ids stay unique
        self._ids = tuple(map(id, parts))

    def __hash__(self) -> int:
        return hash(self._ids)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, IndexKey) and other._ids == self._ids


def differing_keys[Key](before: Mapping[Key, object], after: Mapping[Key, object]) -> list[Key]:
    """Return the keys whose values are not the same object in two snapshots' mappings.

    Snapshots share what did not change between them.
    """
    if before is after:
        return []
    return [key for key in {**before, **after} if before.get(key) is not after.get(key)]
