"""Declares the kinds of values that dray stores in etcd, and builds and parses their keys.

All keys are below `KEY_ROOT`. Parts that users choose are quoted, so that a slash in one (the path
of a bind mount, say) never makes another key. Numbers that are listed in order have leading zeros.
"""

from __future__ import annotations

import enum
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final
from urllib.parse import quote, unquote

from dray.model import (
    Assignment,
    ClusterRecord,
    ContentKind,
    NodeRecord,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    SlotKey,
)
from dray.names import NodeId, RequestId, SchedulerId
from dray.scheduler.store.core import records
from dray.scheduler.store.core.alert_records import AlertTargetRecord, ProblemLog
from dray.scheduler.store.core.build_records import BuildLogRecord
from dray.scheduler.store.core.dns_records import DnsZoneRecord, DnsZoneStatus
from dray.scheduler.store.core.image_records import TagPinsRecord
from dray.scheduler.store.core.kept_records import KeptTask, ReplacedSlots
from dray.scheduler.store.core.release_records import ReleaseRecord
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.usage_records import PortsVerdict, UsageRecord
from dray.scheduler.store.core.volume_records import (
    BackupStatus,
    BackupTargetRecord,
    DatabasePin,
    ProtectionRecord,
)
from dray.scheduler.store.core.web_records import WebRecord, WebSessionRecord
from dray.views import EntryDecision, EntrySettings, Reboot, Silence, Takeover, Upgrade, User

KEY_ROOT: Final = "/dray/v1/"
CA_KEY: Final = KEY_ROOT + "authority"
CLOCK_OFFSET_KEY: Final = KEY_ROOT + "status/clock-offset"
CLUSTER_KEY: Final = KEY_ROOT + "cluster"
DEPUTY_LEASES_PREFIX: Final = KEY_ROOT + "deputy-leases/"
"""Keys that expire within seconds, and are no part of a snapshot; see `nodes/lease_granter.py`."""
GOSSIP_KEYRING_KEY: Final = KEY_ROOT + "keyring"
LEADER_KEY: Final = KEY_ROOT + "leader"
MIGRATION_TARGET_KEY: Final = KEY_ROOT + "moving"
MIGRATED_MARKER_KEY: Final = KEY_ROOT + "moved"
"""Replaces the `CLUSTER_KEY` record once the cluster has migrated to another etcd."""
PROBLEMS_KEY: Final = KEY_ROOT + "status/problems"
PROTECTION_KEY: Final = KEY_ROOT + "protection"
PUBLISHED_PORTS_GUARD_KEY: Final = KEY_ROOT + "ports"
"""The last project that published new ports; makes two concurrent such writes conflict."""
REBALANCING_SETTINGS_KEY: Final = KEY_ROOT + "rebalancing"
REBALANCING_STATUS_KEY: Final = KEY_ROOT + "status/moves"
SEALING_KEYS_KEY: Final = KEY_ROOT + "sealing"
UPGRADE_KEY: Final = KEY_ROOT + "upgrade"
REBOOT_KEY: Final = KEY_ROOT + "reboot"
ENTRY_KEY: Final = KEY_ROOT + "entry"
ENTRY_DECISION_KEY: Final = KEY_ROOT + "status/entry"
WEB_KEY: Final = KEY_ROOT + "web"
KEY_NUMBER_MAX: Final = 9_999_999_999  # ten digits: a revision a second lasts for 300 years
EVENT_SLOT_MAX: Final = 99_999  # five digits: the ring of events has 10,000 by default

REMOVED_NODES_PREFIX: Final = f"{KEY_ROOT}removed-nodes/"
_REMOVED_NODE_SLOTS: Final = 65_536
_NUMBER_DIGITS: Final = 10
_EVENT_DIGITS: Final = 5
_SAFE_CHARACTERS: Final = "-._~:@+="  # not quoted, like letters and digits; etcd accepts any byte


def _parse_numbered(project: str, service: str, number: str) -> tuple[ServiceKey, int]:
    return ServiceKey(project, service), int(number)


def _parse_release(project: str, number: str) -> tuple[str, int]:
    return project, int(number)


def _parse_slot(project: str, service: str, slot: str) -> SlotKey:
    return SlotKey(project, service, int(slot))


class KeyKind(enum.Enum):
    """Every stored kind. Parsing, decoding, the mirror and re-encryption follow from its row.

    Attributes:
        path: The part of its keys after `KEY_ROOT`.
        part_count: The number of parts after that; 0: there is only one such record.
        record_class: The class of its values. Index keys hold text: an id, or `project/service`.
        field: The field of `Snapshot` that has them; empty: none.
        build_index: Builds a value's key in that field from the parts; None: the store's key.
        select: Returns what the snapshot keeps of a value.
    """

    CLUSTER = "cluster", 0, ClusterRecord, "cluster"
    KEYRING = "keyring", 0, records.KeyringRecord, "keyring", None, attrgetter("keys")
    LEADER = "leader", 0, records.LeaderRecord, "leader"
    SCHEDULER = "schedulers", 1, records.SchedulerRecord, "schedulers"
    PROJECT = "projects", 1, records.ProjectRecord, "projects"
    RELEASE = "releases", 2, ReleaseRecord, "releases", _parse_release
    SYNC = "syncs", 1, records.SyncRecord, "syncs"
    # Not below "syncs": an older leader would deploy a preview without its isolation.
    PREVIEW = "previews", 1, records.SyncRecord, "syncs"
    BUILD_LOG = "build-logs", 1, BuildLogRecord
    TAKEOVER = "takeovers", 1, Takeover, "takeovers"
    TAG_PINS = "tag-pins", 1, TagPinsRecord, "tag_pins", str, attrgetter("all_pins")
    BACKUP_TARGET = "backup-targets", 1, BackupTargetRecord, "backup_targets"
    BACKUP_STATUS = "status/backups", 2, BackupStatus, "backup_statuses", VolumeKey
    PROTECTION = "protection", 0, ProtectionRecord, "protection"
    ALERT_TARGET = "alert-targets", 1, AlertTargetRecord, "alert_targets"
    DNS_ZONE = "dns-zones", 1, DnsZoneRecord, "dns_zones"
    DNS_STATUS = "status/dns-zones", 1, DnsZoneStatus, "dns_statuses"
    SILENCE = "silences", 1, Silence, "silences"
    PROBLEMS = "status/problems", 0, ProblemLog, "problem_log"
    SERVICE = "services", 2, ServiceRecord, "services", ServiceKey
    REVISION = "revisions", 3, ServiceRecord, "revisions", _parse_numbered
    CONTENT = "contents", 4, records.ContentRecord, "contents", None, attrgetter("ref")
    ENVIRONMENT = (
        "environments",
        2,
        records.EnvironmentRecord,
        "environments",
        None,
        attrgetter("variables"),
    )
    STAGED_CHANGE = "staged", 2, records.StagedRecord
    PENDING_CHANGE = "pending", 1, records.PendingRecord, "pending"
    NODE = "nodes", 1, NodeRecord, "nodes"
    NODE_NAME = "node-names", 1, str, "node_names"
    DRAIN = "drains", 1, str, "drains", str, lambda text: frozenset(text.split())
    SUBNET = "subnets", 1, str, "subnets", int
    VIP = "vips", 1, str, "vips", str, lambda text: ServiceKey(*text.split("/", 1))
    PORTS = "ports", 0, str
    REQUEST = "requests", 1, records.RequestRecord
    ASSIGNMENT = "assignments", 1, Assignment, "assignments"
    JOB = "status/jobs", 3, records.JobVerdict, "job_verdicts", _parse_slot
    KEPT_TASK = "status/kept", 3, KeptTask, "kept_tasks", _parse_slot
    REPLACED_SLOTS = "status/replaced", 1, ReplacedSlots, "replaced_slots"
    VOLUME = "status/volumes", 2, records.VolumePin, "volume_pins", VolumeKey
    DATABASE = "status/databases", 3, DatabasePin, "database_pins", _parse_slot
    ROLLOUT = "status/rollouts", 2, records.RolloutVerdict, "rollouts", ServiceKey
    NODE_VERDICT = "status/nodes", 1, records.NodeVerdict, "node_verdicts"
    CLOCK_OFFSET = "status/clock-offset", 0, str, "clock_ahead_ms", None, int
    CRON = "status/cron", 2, records.CronVerdict, "cron_verdicts", ServiceKey
    SCALING = "status/scaling", 2, records.ScalingVerdict, "scalings", ServiceKey
    USAGE = "status/usage", 2, UsageRecord, "usage", ServiceKey
    LISTENERS = "status/listeners", 2, PortsVerdict, "port_verdicts", ServiceKey
    RUN = "status/runs", 3, records.RunVerdict, "run_verdicts", _parse_numbered
    EVENT = "events", 1, records.EventBatch, "events", int, attrgetter("events")
    AUTHORITY = "authority", 0, records.AuthorityRecord, "authority"
    DEPLOY_KEY = "deploy-keys", 1, records.DeployKeyRecord, "deploy_keys"
    TOKEN = "tokens", 1, records.TokenRecord, "tokens"
    USER = "users", 1, User, "users"
    SEALING_KEYS = "sealing", 0, records.SealingRecord, "sealing"
    MIGRATION_TARGET = "moving", 0, records.MoveRecord, "moving"
    REBALANCING = "rebalancing", 0, records.RebalancingRecord, "rebalancing"
    REBALANCING_STATUS = "status/moves", 0, records.MovesRecord, "moves"
    INGRESS_KEY = "ingress-keys", 1, records.IngressKey, "ingress_keys"
    ENTRY = "entry", 0, EntrySettings, "entry"
    ENTRY_DECISION = "status/entry", 0, EntryDecision, "entry_decision"
    UPGRADE = "upgrade", 0, Upgrade, "upgrade"
    REBOOT = "reboot", 0, Reboot, "reboot"
    WEB = "web", 0, WebRecord, "web"
    WEB_SESSION = "web-sessions", 1, WebSessionRecord, "web_sessions"

    def __init__(
        self,
        path: str,
        part_count: int,
        record_class: type[Any],
        field: str = "",
        build_index: Callable[..., object] | None = str,
        select: Callable[[Any], object] = lambda value: value,
    ) -> None:
        self.path = path
        self.part_count = part_count
        self.record_class = record_class
        self.field = field
        self.build_index = build_index
        self.select = select
        self.is_sealed = hasattr(record_class, "sealed_by")


@dataclass(frozen=True, slots=True)
class ParsedKey:
    """A parsed key: its kind, and its parts in order and unquoted."""

    kind: KeyKind
    parts: tuple[str, ...] = ()


def prefix_of(kind: KeyKind, *parts: str) -> str:
    """Return the prefix of all keys of a kind whose first parts are these.

    Args:
        kind: The kind; one that has parts.
        parts: Fewer than the kind has.
    """
    assert len(parts) < kind.part_count, (kind, parts)
    return _build_key(kind, parts) + "/"


def scheduler_key(scheduler_id: SchedulerId) -> str:
    """Return the key of a running scheduler's `SchedulerRecord`, which is on a lease."""
    return _build_key(KeyKind.SCHEDULER, (scheduler_id,))


def project_key(project: str) -> str:
    """Return the key of a project's `ProjectRecord`."""
    return _build_key(KeyKind.PROJECT, (project,))


def release_key(project: str, number: int) -> str:
    """Return the key of a project's `ReleaseRecord`, sorted by its number."""
    return _build_key(KeyKind.RELEASE, (project, _zero_pad_number(number)))


def sync_key(project: str) -> str:
    """Return the key of a project's `SyncRecord`."""
    return _build_key(KeyKind.SYNC, (project,))


def preview_key(project: str) -> str:
    """Return the key of a preview's `SyncRecord`."""
    return _build_key(KeyKind.PREVIEW, (project,))


def sync_record_key(sync: records.SyncRecord) -> str:
    """Return the key of a `SyncRecord`, which may be a preview's."""
    return preview_key(sync.project) if sync.preview else sync_key(sync.project)


def build_log_key(project: str) -> str:
    """Return the key of a sync's `BuildLogRecord`."""
    return _build_key(KeyKind.BUILD_LOG, (project,))


def takeover_key(project: str) -> str:
    """Return the key of a project's `Takeover`."""
    return _build_key(KeyKind.TAKEOVER, (project,))


def tag_pins_key(project: str) -> str:
    """Return the key of a project's `TagPinsRecord`."""
    return _build_key(KeyKind.TAG_PINS, (project,))


def backup_target_key(name: str) -> str:
    """Return the key of a `BackupTargetRecord`."""
    return _build_key(KeyKind.BACKUP_TARGET, (name,))


def backup_status_key(project: str, volume: str) -> str:
    """Return the key of a volume's `BackupStatus`."""
    return _build_key(KeyKind.BACKUP_STATUS, (project, volume))


def dns_zone_key(zone: str) -> str:
    """Return the key of a `DnsZoneRecord`."""
    return _build_key(KeyKind.DNS_ZONE, (zone,))


def dns_status_key(zone: str) -> str:
    """Return the key of a `DnsZoneStatus`."""
    return _build_key(KeyKind.DNS_STATUS, (zone,))


def alert_target_key(name: str) -> str:
    """Return the key of an `AlertTargetRecord`."""
    return _build_key(KeyKind.ALERT_TARGET, (name,))


def silence_key(project: str, service: str, node: str) -> str:
    """Return the key of a `Silence`."""
    return _build_key(KeyKind.SILENCE, (f"{project}:{service}:{node}",))


def service_key(service: ServiceKey) -> str:
    """Return the key of a service's newest `ServiceRecord`; it exists while the service does."""
    return _build_key(KeyKind.SERVICE, (service.project, service.service))


def revision_key(service: ServiceKey, revision: ServiceRevision) -> str:
    """Return the key of one older, kept `ServiceRecord`, sorted by its number."""
    return _build_key(
        KeyKind.REVISION, (service.project, service.service, _zero_pad_number(revision))
    )


def content_key(project: str, kind: ContentKind, key: str, digest: bytes) -> str:
    """Return the key of a config's, secret's or credential's `ContentRecord`.

    Args:
        key: Key in the Compose file, or the registry's host.
        digest: Of the content: a new content has a new key, and the old one stays while it is used.
    """
    return _build_key(KeyKind.CONTENT, (project, kind.name.lower(), key, digest.hex()))


def environment_key(project: str, digest: str) -> str:
    """Return the key of an `EnvironmentRecord`.

    Args:
        digest: SHA-256 of the record's bytes, in hexadecimal digits.
    """
    return _build_key(KeyKind.ENVIRONMENT, (project, digest))


def staged_change_key(change_id: RequestId, part: int) -> str:
    """Return the key of one part of a change that is too large for one transaction, from 0."""
    return _build_key(KeyKind.STAGED_CHANGE, (change_id, _zero_pad_number(part)))


def pending_change_key(project: str) -> str:
    """Return the key of a project's `PendingRecord`, which exists while a change is applied."""
    return _build_key(KeyKind.PENDING_CHANGE, (project,))


def node_key(node_id: NodeId) -> str:
    """Return the key of a node's `NodeRecord`."""
    return _build_key(KeyKind.NODE, (node_id,))


def node_name_key(name: str) -> str:
    """Return the key that maps a node's name to its id."""
    return _build_key(KeyKind.NODE_NAME, (name,))


def drain_key(node_id: NodeId) -> str:
    """Return the key that is written when a node's drain begins; its revision orders drains.

    It lists the slots that must serve after their move, as `format_drained_slot` names them and
    separated by spaces.
    """
    return f"{KEY_ROOT}{KeyKind.DRAIN.path}/{node_id}"


def format_drained_slot(slot: SlotKey) -> str:
    """Return a slot as the value of a `drain_key` lists it."""
    return f"{slot.project}/{slot.service}/{slot.slot}"


def removed_node_key(node_id: NodeId) -> str:
    """Return the key that holds the id of a removed node, as ASCII; it is in no snapshot.

    Ids share a fixed number of slots, which bounds their growth: a later removal may replace one.
    """
    return f"{REMOVED_NODES_PREFIX}{zlib.crc32(node_id.encode()) % _REMOVED_NODE_SLOTS:05d}"


def subnet_key(number: int) -> str:
    """Return the key that maps a subnet to the id of its node.

    Args:
        number: Position of the subnet in the cluster's range, from 0.
    """
    return _build_key(KeyKind.SUBNET, (_zero_pad_number(number),))


def vip_key(address: str) -> str:
    """Return the key that maps an address of the services' range to "project/service"."""
    return _build_key(KeyKind.VIP, (address,))


def request_key(request_id: RequestId) -> str:
    """Return the key of a `RequestRecord`, the stored response for an idempotency key."""
    return _build_key(KeyKind.REQUEST, (request_id,))


def assignment_key(node_id: NodeId) -> str:
    """Return the key of a node's assignment, encoded by `assignments`."""
    return _build_key(KeyKind.ASSIGNMENT, (node_id,))


def job_key(slot: SlotKey) -> str:
    """Return the key of the `JobVerdict` about one slot of a job."""
    return _build_key(KeyKind.JOB, (slot.project, slot.service, _zero_pad_number(slot.slot)))


def kept_task_key(slot: SlotKey) -> str:
    """Return the key of a slot's `KeptTask`."""
    return _build_key(KeyKind.KEPT_TASK, (slot.project, slot.service, _zero_pad_number(slot.slot)))


def database_key(slot: SlotKey) -> str:
    """Return the key of a slot's `DatabasePin`."""
    return _build_key(KeyKind.DATABASE, (slot.project, slot.service, _zero_pad_number(slot.slot)))


def volume_key(project: str, volume: str) -> str:
    """Return the key of the `VolumePin` of one volume."""
    return _build_key(KeyKind.VOLUME, (project, volume))


def rollout_key(service: ServiceKey) -> str:
    """Return the key of a service's `RolloutVerdict`."""
    return _build_key(KeyKind.ROLLOUT, (service.project, service.service))


def replaced_slots_key(node_id: NodeId) -> str:
    """Return the key of a node's `ReplacedSlots`."""
    return _build_key(KeyKind.REPLACED_SLOTS, (node_id,))


def node_verdict_key(node_id: NodeId) -> str:
    """Return the key of a node's `NodeVerdict`."""
    return _build_key(KeyKind.NODE_VERDICT, (node_id,))


def cron_key(service: ServiceKey) -> str:
    """Return the key of a job's `CronVerdict`."""
    return _build_key(KeyKind.CRON, (service.project, service.service))


def scaling_key(service: ServiceKey) -> str:
    """Return the key of the `ScalingVerdict` of a service that is scaled automatically."""
    return _build_key(KeyKind.SCALING, (service.project, service.service))


def listeners_key(service: ServiceKey) -> str:
    """Return the key of a service's `PortsVerdict`."""
    return _build_key(KeyKind.LISTENERS, (service.project, service.service))


def usage_key(service: ServiceKey) -> str:
    """Return the key of a service's `UsageRecord`."""
    return _build_key(KeyKind.USAGE, (service.project, service.service))


def run_key(job: ServiceKey, number: int) -> str:
    """Return the key of the `RunVerdict` about one run of a job."""
    return _build_key(KeyKind.RUN, (job.project, job.service, _zero_pad_number(number)))


def event_key(slot: int) -> str:
    """Return the key of an `EventBatch`, one slot of the event ring buffer."""
    assert 0 <= slot <= EVENT_SLOT_MAX, slot
    return _build_key(KeyKind.EVENT, (f"{slot:0{_EVENT_DIGITS}d}",))


def deploy_key_key(key_id: str) -> str:
    """Return the store key of a `DeployKeyRecord`."""
    return _build_key(KeyKind.DEPLOY_KEY, (key_id,))


def token_key(token_id: str) -> str:
    """Return the key of a `TokenRecord`. Expired ones are deleted when a token is created."""
    return _build_key(KeyKind.TOKEN, (token_id,))


def user_key(name: str) -> str:
    """Return the key of a `User`."""
    return _build_key(KeyKind.USER, (name,))


def web_session_key(secret_sha256: str) -> str:
    """Return the key of a `WebSessionRecord`."""
    return _build_key(KeyKind.WEB_SESSION, (secret_sha256,))


def ingress_key(name: str) -> str:
    """Return the key of an `IngressKey`, named by a host name or by its purpose."""
    return _build_key(KeyKind.INGRESS_KEY, (name,))


def parse_key(key: str) -> ParsedKey | None:
    """Parse a key; return None if this version of dray does not know it."""
    if not key.startswith(KEY_ROOT):
        return None
    words = key[len(KEY_ROOT) :].split("/")
    depth = 2 if words[0] == "status" else 1
    kind = _KINDS_BY_PATH.get("/".join(words[:depth]))
    parts = tuple(map(unquote, words[depth:]))
    if kind is None or len(parts) != kind.part_count or not all(parts):
        return None
    return ParsedKey(kind, parts)


_KINDS_BY_PATH: Final = {kind.path: kind for kind in KeyKind}


def _build_key(kind: KeyKind, parts: tuple[str, ...]) -> str:
    assert all(parts), f"an empty part in a key of {kind.path}"
    return "/".join((KEY_ROOT + kind.path, *(quote(part, safe=_SAFE_CHARACTERS) for part in parts)))


def _zero_pad_number(value: int) -> str:
    assert 0 <= value <= KEY_NUMBER_MAX, value
    return f"{value:0{_NUMBER_DIGITS}d}"
