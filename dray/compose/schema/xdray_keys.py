"""Lists the keys of `x-dray`, with their value types and descriptions.

The reader, the JSON Schema and the reference page all use this table. It is versioned: a file may
have `x-dray: {version: 1}` at its top, and a key's meaning never changes within a version.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

__all__ = [
    "AFFINITY_KEYS",
    "AUTOSCALE_KEYS",
    "CANARY_KEYS",
    "GPU_KEYS",
    "INGRESS_KEYS",
    "KEY",
    "LIST_LENGTH_MAX",
    "PRIORITY_MAX",
    "PROJECT_KEYS",
    "SCHEDULE_KEYS",
    "SERVICE_KEYS",
    "TOLERATION_KEYS",
    "VERSION",
    "KeySpec",
    "Kind",
]

KEY: Final = "x-dray"
VERSION: Final = 1  # of the vocabulary
PRIORITY_MAX: Final = 1000  # either side of zero
LIST_LENGTH_MAX: Final = 64  # rules in one list: each costs a pass over the nodes


class Kind(enum.Enum):
    """The value type of an `x-dray` key."""

    FLAG = 1
    WHOLE = 2
    NUMBER = 3
    TEXT = 4
    CHOICE = 5
    SIZE = 6
    TEXTS = 7
    LABELS = 8
    MAPPING = 9
    TEXT_OR_MAPPING = 10
    RULES = 11
    """A list of strings and mappings."""
    WHOLES = 12
    """A list of integers."""


@dataclass(frozen=True, slots=True)
class KeySpec:
    """The definition of one `x-dray` key.

    Attributes:
        name: The key.
        kind: Its value type.
        means: A one-sentence description.
        low: Least number (WHOLE, NUMBER, WHOLES).
        high: Greatest number.
        choices: What may be written (CHOICE).
        words: Its nested keys (MAPPING, TEXT_OR_MAPPING, RULES).
        required: Whether the mapping around it must have it.
    """

    name: str
    kind: Kind
    means: str
    low: float = 0
    high: float = 0
    choices: tuple[str, ...] = ()
    words: tuple[KeySpec, ...] = ()
    required: bool = False


SCHEDULE_KEYS: Final = (
    KeySpec(
        "cron",
        Kind.TEXT,
        "Five cron fields, or six with seconds in front; @hourly, @daily …; `@every 90s`; `never`: "
        "only by `dray run`.",
        required=True,
    ),
    KeySpec("timezone", Kind.TEXT, "Time zone of the fields; UTC by default."),
    KeySpec(
        "overlap",
        Kind.CHOICE,
        "If the previous run is still active: skip this run, wait for that one, or replace it.",
        choices=("skip", "wait", "replace"),
    ),
    KeySpec(
        "missed",
        Kind.CHOICE,
        "If there was no leader at the scheduled time: run once afterwards, or not at all.",
        choices=("once", "skip"),
    ),
)

AFFINITY_KEYS: Final = (
    KeySpec("service", Kind.TEXT, 'Tasks of this service; "shop/web" for one of another project.'),
    KeySpec("service_label", Kind.TEXT, 'Tasks of services with this label: "tier=backend".'),
    KeySpec("node_label", Kind.TEXT, 'Nodes with this label: "disk=ssd".'),
    KeySpec("required", Kind.FLAG, "Use no other nodes; by default they are only less preferred."),
    KeySpec(
        "topology",
        Kind.TEXT,
        "Nodes with the same value of this label count as near; by default each node is alone.",
    ),
    KeySpec("weight", Kind.WHOLE, "Weight of a preference; 50 by default.", low=1, high=100),
)

TOLERATION_KEYS: Final = (
    KeySpec("key", Kind.TEXT, "Key of the taint.", required=True),
    KeySpec("value", Kind.TEXT, "Its value; any value by default."),
    KeySpec(
        "effect",
        Kind.CHOICE,
        "Which taints: those that keep new tasks away, or also those that stop running ones.",
        choices=("no_schedule", "no_execute"),
    ),
)

_TARGET_PER_REPLICA: Final = KeySpec(
    "target", Kind.NUMBER, "Value for each replica.", low=1e-6, high=1e12, required=True
)
PROMETHEUS_KEYS: Final = (
    KeySpec(
        "url",
        Kind.TEXT,
        'A service of the project: "http://prometheus:9090"; or another host, if the setting '
        "prometheus_hosts names it.",
        required=True,
    ),
    KeySpec("query", Kind.TEXT, "A query with one number as its result.", required=True),
    _TARGET_PER_REPLICA,
)
QUEUE_KEYS: Final = (
    KeySpec(
        "command",
        Kind.TEXT,
        'Command for the shell in the container: "redis-cli -h queue llen jobs".',
        required=True,
    ),
    _TARGET_PER_REPLICA,
)
AUTOSCALE_KEYS: Final = (
    KeySpec(
        "min",
        Kind.WHOLE,
        "Minimum number of replicas. 0: scale to zero while there are no connections.",
        low=0,
        high=1_000_000,
        required=True,
    ),
    KeySpec("max", Kind.WHOLE, "Maximum number of replicas.", low=1, high=1_000_000, required=True),
    KeySpec(
        "cpu_percent",
        Kind.WHOLE,
        "Target for the average use of the CPU reservation, in percent. Without one: "
        "of the limit, or of one CPU.",
        low=1,
        high=1000,
    ),
    KeySpec(
        "memory_percent",
        Kind.WHOLE,
        "Target for the average use of the memory reservation, in percent. Without "
        "one: of the limit.",
        low=1,
        high=1000,
    ),
    KeySpec(
        "connections",
        Kind.WHOLE,
        "New TCP connections per second for each replica.",
        low=1,
        high=1_000_000,
    ),
    KeySpec(
        "requests",
        Kind.WHOLE,
        "Requests per second through the cluster's proxies for each replica.",
        low=1,
        high=1_000_000,
    ),
    KeySpec(
        "prometheus",
        Kind.MAPPING,
        "The result of a query to Prometheus, every 15 s.",
        words=PROMETHEUS_KEYS,
    ),
    KeySpec(
        "queue",
        Kind.MAPPING,
        "The length of a queue, printed by a command in one of its containers every 15 s.",
        words=QUEUE_KEYS,
    ),
)

CANARY_KEYS: Final = (
    KeySpec(
        "steps",
        Kind.WHOLES,
        "Shares of the traffic in percent; [5, 25, 50] by default. The other replicas follow.",
        low=1,
        high=100,
    ),
    KeySpec("pause", Kind.TEXT, "How long each step lasts: 10m; 5m by default."),
    KeySpec(
        "error_percent",
        Kind.NUMBER,
        "Roll back when the error rate is higher than that of the old revision by so many "
        "percentage points; 1 by default.",
        low=0,
        high=100,
    ),
)

GPU_KEYS: Final = (
    KeySpec(
        "count",
        Kind.WHOLE,
        "Number of GPUs; by default that of gpus or devices, or 1.",
        low=1,
        high=64,
    ),
    KeySpec("fraction", Kind.NUMBER, "Share of one GPU: 0.25 is a quarter.", low=0.001, high=1),
    KeySpec("models", Kind.TEXTS, "Accepted models; any by default."),
)

INGRESS_KEYS: Final = (
    KeySpec(
        "host",
        Kind.TEXT,
        "Host name; *.example.com stands for all names with one more label.",
        required=True,
    ),
    KeySpec(
        "port", Kind.WHOLE, "Port in the service's containers.", low=1, high=65_535, required=True
    ),
    KeySpec("path", Kind.TEXT, "Only this path and those below it; the longest match wins."),
    KeySpec(
        "scheme",
        Kind.CHOICE,
        "https, which is the default, or http.",
        choices=("https", "http"),
    ),
    KeySpec(
        "certificate",
        Kind.TEXT,
        "Secret with a certificate and its key as PEM; without it dray gets a certificate.",
    ),
    KeySpec("redirect_from", Kind.TEXTS, "Other host names that redirect to this one."),
    KeySpec("strip_path", Kind.FLAG, "Remove the path above from requests to the service."),
    KeySpec(
        "users", Kind.LABELS, "Basic authentication: user names and their bcrypt password hashes."
    ),
    KeySpec("headers", Kind.LABELS, "Headers to add to every response."),
    KeySpec("body_max", Kind.SIZE, "Maximum size of a request body; unlimited by default."),
    KeySpec("timeout", Kind.TEXT, "How long the service may take to begin its response: 30s."),
    KeySpec("sticky", Kind.FLAG, "Sticky sessions: a cookie keeps each client on one replica."),
    KeySpec("compress", Kind.FLAG, "Compress responses for clients that accept it."),
    KeySpec("grpc", Kind.FLAG, "The service speaks HTTP/2 without TLS, like gRPC servers."),
)

SERVICE_KEYS: Final = (
    KeySpec(
        "schedule",
        Kind.TEXT_OR_MAPPING,
        "When a job runs: cron fields, or a mapping with a time zone.",
        words=SCHEDULE_KEYS,
    ),
    KeySpec("singleton", Kind.FLAG, "At most one copy at any time."),
    KeySpec(
        "affinity",
        Kind.RULES,
        "Run on the same node as these, or near them.",
        words=AFFINITY_KEYS,
    ),
    KeySpec(
        "anti_affinity",
        Kind.RULES,
        "Do not run on the same node as these, or near them.",
        words=AFFINITY_KEYS,
    ),
    KeySpec(
        "priority",
        Kind.WHOLE,
        "Importance, for preempt and for the order in which tasks get a node; 0 by default.",
        low=-PRIORITY_MAX,
        high=PRIORITY_MAX,
    ),
    KeySpec(
        "preempt",
        Kind.FLAG,
        "Stop tasks of lower priority when there is no free capacity.",
    ),
    KeySpec(
        "policy",
        Kind.CHOICE,
        "Bin-pack nodes one after another, or spread over all. By default nodes are filled, "
        "with few replicas of a service on each.",
        choices=("binpack", "spread"),
    ),
    KeySpec(
        "tolerations",
        Kind.RULES,
        'Node taints that the service tolerates: "key", "key=value", or mappings.',
        words=TOLERATION_KEYS,
    ),
    KeySpec(
        "volume_loss",
        Kind.CHOICE,
        "When the node with its volume is lost: wait for it, or accept the loss and "
        "start with an empty one.",
        choices=("wait", "accept"),
    ),
    KeySpec(
        "session_affinity",
        Kind.CHOICE,
        "client_ip: all connections of a client go to the same replica.",
        choices=("none", "client_ip"),
    ),
    KeySpec(
        "unavailable_max",
        Kind.WHOLE,
        "Disruption budget: replicas that may be down or moving during a drain; all by default.",
        low=0,
        high=1_000_000,
    ),
    KeySpec(
        "failover_delay",
        Kind.TEXT,
        "How long a node must be down before the service's tasks there are replaced: 30s; at "
        "most 24h. The cluster's delay by default.",
    ),
    KeySpec(
        "rebalance",
        Kind.CHOICE,
        "Whether its tasks may move to balance the nodes: never, on request, or "
        "automatically. The cluster's setting by default.",
        choices=("off", "suggest", "on"),
    ),
    KeySpec(
        "autoscale",
        Kind.MAPPING,
        "Automatic scaling: limits and targets; the target that needs the most replicas wins.",
        words=AUTOSCALE_KEYS,
    ),
    KeySpec(
        "canary",
        Kind.MAPPING,
        "Updates move the traffic to the new revision step by step, and back if it fails.",
        words=CANARY_KEYS,
    ),
    KeySpec(
        "blue_green",
        Kind.FLAG,
        "Updates start all new replicas next to the old ones; `dray promote` switches the traffic.",
    ),
    KeySpec("disk", Kind.SIZE, "Disk space to reserve in Docker's data directory."),
    KeySpec(
        "gpu",
        Kind.MAPPING,
        "GPUs: which, how many, or which share of one.",
        words=GPU_KEYS,
    ),
    KeySpec(
        "docker_socket",
        Kind.CHOICE,
        "What a service that mounts Docker's socket gets: the API of the whole cluster "
        "(default), or only its node's engine.",
        choices=("cluster", "engine"),
    ),
    KeySpec(
        "ingress",
        Kind.RULES,
        'Host names of the service: "shop.example.com:8000/https", or mappings.',
        words=INGRESS_KEYS,
    ),
)

PROJECT_KEYS: Final = (
    KeySpec(
        "version",
        Kind.WHOLE,
        "Version of these keys.",
        low=VERSION,
        high=VERSION,
    ),
    KeySpec(
        "policy",
        Kind.CHOICE,
        "Default policy of the services.",
        choices=("binpack", "spread"),
    ),
    KeySpec(
        "gang",
        Kind.FLAG,
        "Start all tasks of the project or none.",
    ),
    KeySpec("labels", Kind.LABELS, "Labels of the project."),
)
