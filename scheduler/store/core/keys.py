"""Defines the layout of dray's keys in etcd: a builder for each key, and a parser.

All keys are below `ROOT`. Parts that users choose are quoted, so that a slash in one (the path of a
bind mount, say) never makes another key. Numbers that are listed in order have leading zeros.
"""

from __future__ import annotations

import enum
import zlib
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, unquote

from dray.model import ContentKind, ServiceKey, ServiceRevision, SlotKey
from dray.names import NodeId, RequestId, SchedulerId

__all__ = [
    "AUTHORITY",
    "CLUSTER",
    "EVENT_SLOT_MAX",
    "KEYRING",
    "LEADER",
    "MOVED",
    "MOVES",
    "MOVING",
    "NUMBER_MAX",
    "PORTS",
    "REBALANCING",
    "ROOT",
    "SEALING",
    "Kind",
    "ParsedKey",
    "assignment_key",
    "content_key",
    "cron_key",
    "environment_key",
    "event_key",
    "ingress_key",
    "job_key",
    "node_key",
    "node_name_key",
    "node_verdict_key",
    "parse_key",
    "pending_key",
    "prefix_of",
    "project_key",
    "removed_node_key",
    "request_key",
    "revision_key",
    "rollout_key",
    "run_key",
    "scaling_key",
    "scheduler_key",
    "service_key",
    "staged_key",
    "subnet_key",
    "token_key",
    "user_key",
    "vip_key",
    "volume_key",
]

ROOT: Final = "/dray/v1/"
AUTHORITY: Final = ROOT + "authority"
CLUSTER: Final = ROOT + "cluster"
KEYRING: Final = ROOT + "keyring"
LEADER: Final = ROOT + "leader"
MOVING: Final = ROOT + "moving"
MOVED: Final = ROOT + "moved"
"""Replaces the `CLUSTER` record once the cluster has migrated to another etcd."""
PORTS: Final = ROOT + "ports"
"""The last project that published new ports; makes two concurrent such writes conflict."""
REBALANCING: Final = ROOT + "rebalancing"
MOVES: Final = ROOT + "status/moves"
SEALING: Final = ROOT + "sealing"
NUMBER_MAX: Final = 9_999_999_999  # ten digits: a revision a second lasts for 300 years
EVENT_SLOT_MAX: Final = 99_999  # five digits: the ring of events has 10,000 by default

_REMOVED_NODE_SLOTS: Final = 65_536
_NUMBER_DIGITS: Final = 10
_EVENT_DIGITS: Final = 5
_SAFE_CHARACTERS: Final = "-._~:@+="  # not quoted, like letters and digits; etcd accepts any byte


class Kind(enum.Enum):
    """The kinds of keys; the value is the part after `ROOT`."""

    CLUSTER = "cluster"
    KEYRING = "keyring"
    LEADER = "leader"
    SCHEDULER = "schedulers"
    PROJECT = "projects"
    SERVICE = "services"
    REVISION = "revisions"
    CONTENT = "contents"
    ENVIRONMENT = "environments"
    STAGED = "staged"
    PENDING = "pending"
    NODE = "nodes"
    NODE_NAME = "node-names"
    SUBNET = "subnets"
    VIP = "vips"
    PORTS = "ports"
    REQUEST = "requests"
    ASSIGNMENT = "assignments"
    JOB = "status/jobs"
    VOLUME = "status/volumes"
    ROLLOUT = "status/rollouts"
    NODE_VERDICT = "status/nodes"
    CRON = "status/cron"
    SCALING = "status/scaling"
    RUN = "status/runs"
    EVENT = "events"
    AUTHORITY = "authority"
    TOKEN = "tokens"  # noqa: S105  (a part of a key)
    USER = "users"
    SEALING = "sealing"
    MOVING = "moving"
    REBALANCING = "rebalancing"
    MOVES = "status/moves"
    INGRESS_KEY = "ingress-keys"


# Number of parts after the kind.
_PART_COUNTS: Final[dict[Kind, int]] = {
    Kind.CLUSTER: 0,
    Kind.KEYRING: 0,
    Kind.LEADER: 0,
    Kind.SCHEDULER: 1,
    Kind.PROJECT: 1,
    Kind.SERVICE: 2,
    Kind.REVISION: 3,
    Kind.CONTENT: 4,
    Kind.ENVIRONMENT: 2,
    Kind.STAGED: 2,
    Kind.PENDING: 1,
    Kind.NODE: 1,
    Kind.NODE_NAME: 1,
    Kind.SUBNET: 1,
    Kind.VIP: 1,
    Kind.PORTS: 0,
    Kind.REQUEST: 1,
    Kind.ASSIGNMENT: 1,
    Kind.JOB: 3,
    Kind.VOLUME: 2,
    Kind.ROLLOUT: 2,
    Kind.NODE_VERDICT: 1,
    Kind.CRON: 2,
    Kind.SCALING: 2,
    Kind.RUN: 3,
    Kind.EVENT: 1,
    Kind.AUTHORITY: 0,
    Kind.TOKEN: 1,
    Kind.USER: 1,
    Kind.SEALING: 0,
    Kind.MOVING: 0,
    Kind.REBALANCING: 0,
    Kind.MOVES: 0,
    Kind.INGRESS_KEY: 1,
}


@dataclass(frozen=True, slots=True)
class ParsedKey:
    """A parsed key: its kind, and its parts in order and unquoted."""

    kind: Kind
    parts: tuple[str, ...] = ()


def prefix_of(kind: Kind, *parts: str) -> str:
    """Return the prefix of all keys of a kind whose first parts are these.

    Args:
        kind: The kind; one that has parts.
        parts: Fewer than the kind has.
    """
    assert len(parts) < _PART_COUNTS[kind], (kind, parts)
    return _build_key(kind, parts) + "/"


def scheduler_key(scheduler_id: SchedulerId) -> str:
    """Return the key of a running scheduler's `SchedulerRecord`, which is on a lease."""
    return _build_key(Kind.SCHEDULER, (scheduler_id,))


def project_key(project: str) -> str:
    """Return the key of a project's `ProjectRecord`."""
    return _build_key(Kind.PROJECT, (project,))


def service_key(service: ServiceKey) -> str:
    """Return the key of a service's newest `ServiceRecord`; it exists while the service does."""
    return _build_key(Kind.SERVICE, (service.project, service.service))


def revision_key(service: ServiceKey, revision: ServiceRevision) -> str:
    """Return the key of one older, kept `ServiceRecord`, sorted by its number."""
    return _build_key(Kind.REVISION, (service.project, service.service, _number(revision)))


def content_key(project: str, kind: ContentKind, key: str, digest: bytes) -> str:
    """Return the key of a config's, secret's or credential's `ContentRecord`.

    Args:
        project: Whose it is.
        kind: What it is for.
        key: Key in the Compose file, or the registry's host.
        digest: Of the content: a new content has a new key, and the old one stays while it is used.
    """
    return _build_key(Kind.CONTENT, (project, kind.name.lower(), key, digest.hex()))


def environment_key(project: str, digest: str) -> str:
    """Return the key of an `EnvironmentRecord`.

    Args:
        project: Whose services have it.
        digest: SHA-256 of the record's bytes, in hexadecimal digits.
    """
    return _build_key(Kind.ENVIRONMENT, (project, digest))


def staged_key(change_id: RequestId, part: int) -> str:
    """Return the key of one part of a change that is too large for one transaction, from 0."""
    return _build_key(Kind.STAGED, (change_id, _number(part)))


def pending_key(project: str) -> str:
    """Return the key of a project's `PendingRecord`, which exists while a change is applied."""
    return _build_key(Kind.PENDING, (project,))


def node_key(node_id: NodeId) -> str:
    """Return the key of a node's `NodeRecord`."""
    return _build_key(Kind.NODE, (node_id,))


def node_name_key(name: str) -> str:
    """Return the key that maps a node's name to its id."""
    return _build_key(Kind.NODE_NAME, (name,))


def removed_node_key(node_id: NodeId) -> str:
    """Return the key that holds the id of a removed node, as ASCII; it is in no snapshot.

    Ids share a fixed number of slots, which bounds their growth: a later removal may replace one.
    """
    return f"{ROOT}removed-nodes/{zlib.crc32(node_id.encode()) % _REMOVED_NODE_SLOTS:05d}"


def subnet_key(number: int) -> str:
    """Return the key that maps a subnet to the id of its node.

    Args:
        number: Position of the subnet in the cluster's range, from 0.
    """
    return _build_key(Kind.SUBNET, (_number(number),))


def vip_key(address: str) -> str:
    """Return the key that maps an address of the services' range to "project/service"."""
    return _build_key(Kind.VIP, (address,))


def request_key(request_id: RequestId) -> str:
    """Return the key of a `RequestRecord`, the stored response for an idempotency key."""
    return _build_key(Kind.REQUEST, (request_id,))


def assignment_key(node_id: NodeId) -> str:
    """Return the key of a node's assignment, encoded by `assignments`."""
    return _build_key(Kind.ASSIGNMENT, (node_id,))


def job_key(slot: SlotKey) -> str:
    """Return the key of the `JobVerdict` about one slot of a job."""
    return _build_key(Kind.JOB, (slot.project, slot.service, _number(slot.slot)))


def volume_key(project: str, volume: str) -> str:
    """Return the key of the `VolumePin` of one volume."""
    return _build_key(Kind.VOLUME, (project, volume))


def rollout_key(service: ServiceKey) -> str:
    """Return the key of a service's `RolloutVerdict`."""
    return _build_key(Kind.ROLLOUT, (service.project, service.service))


def node_verdict_key(node_id: NodeId) -> str:
    """Return the key of a node's `NodeVerdict`."""
    return _build_key(Kind.NODE_VERDICT, (node_id,))


def cron_key(service: ServiceKey) -> str:
    """Return the key of a job's `CronVerdict`."""
    return _build_key(Kind.CRON, (service.project, service.service))


def scaling_key(service: ServiceKey) -> str:
    """Return the key of the `ScalingVerdict` of a service that is scaled automatically."""
    return _build_key(Kind.SCALING, (service.project, service.service))


def run_key(job: ServiceKey, number: int) -> str:
    """Return the key of the `RunVerdict` about one run of a job."""
    return _build_key(Kind.RUN, (job.project, job.service, _number(number)))


def event_key(slot: int) -> str:
    """Return the key of an `EventBatch`, one slot of the event ring buffer."""
    assert 0 <= slot <= EVENT_SLOT_MAX, slot
    return _build_key(Kind.EVENT, (f"{slot:0{_EVENT_DIGITS}d}",))


def token_key(token_id: str) -> str:
    """Return the key of a `TokenRecord`. Expired ones are deleted when a token is created."""
    return _build_key(Kind.TOKEN, (token_id,))


def user_key(name: str) -> str:
    """Return the key of a `User`."""
    return _build_key(Kind.USER, (name,))


def ingress_key(name: str) -> str:
    """Return the key of an `IngressKey`, named by a host name or by its purpose."""
    return _build_key(Kind.INGRESS_KEY, (name,))


def parse_key(key: str) -> ParsedKey | None:
    """Parse a key; return None if this version of dray does not know it."""
    if not key.startswith(ROOT):
        return None
    words = key[len(ROOT) :].split("/")
    depth = 2 if words[0] == "status" else 1
    kind = _KINDS_BY_PATH.get("/".join(words[:depth]))
    parts = tuple(map(unquote, words[depth:]))
    if kind is None or len(parts) != _PART_COUNTS[kind] or not all(parts):
        return None
    return ParsedKey(kind, parts)


_KINDS_BY_PATH: Final = {kind.value: kind for kind in Kind}


def _build_key(kind: Kind, parts: tuple[str, ...]) -> str:
    assert all(parts), f"an empty part in a key of {kind.value}"
    return "/".join((ROOT + kind.value, *(quote(part, safe=_SAFE_CHARACTERS) for part in parts)))


def _number(value: int) -> str:
    assert 0 <= value <= NUMBER_MAX, value
    return f"{value:0{_NUMBER_DIGITS}d}"
