"""Lists the keys of `x-dray`, with their value types and descriptions.

The reader, the JSON Schema and the reference page all use this table. It is versioned: a file may
have `x-dray: {version: 1}` at its top, and a key's meaning never changes within a version.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
lazy import difflib

from dray.model.retention import KEEP_COUNT_MAX

X_DRAY_KEY: Final = "x-dray"
X_DRAY_VERSION: Final = 1  # of the vocabulary
PRIORITY_MAX: Final = 1000  # either side of zero
COPIES_MAX: Final = 5  # of one volume, including the one in use
LIST_LENGTH_MAX: Final = 64  # rules in one list: each costs a pass over the nodes


class XDrayValueKind(enum.Enum):
    """The value type of an `x-dray` key."""

    BOOLEAN = 1
    INTEGER = 2
    NUMBER = 3
    STRING = 4
    CHOICE = 5
    SIZE = 6
    STRING_LIST = 7
    LABELS = 8
    MAPPING = 9
    STRING_OR_MAPPING = 10
    STRING_OR_MAPPING_LIST = 11
    """A list of strings and mappings."""
    INTEGER_LIST = 12
    """A list of integers."""
    COMMAND = 13
    """A string or a list of strings; with `nested_keys`, also a mapping."""
    VARIABLES = 14
    """Environment variables: a mapping, or a list of NAME=VALUE."""
    CHOICE_OR_DURATION = 15
    BOOLEAN_STRING_OR_MAPPING = 16
    FALSE_OR_MAPPING = 17
    INTEGER_OR_MAPPING = 18


@dataclass(frozen=True, slots=True)
class KeySpec:
    """The definition of one `x-dray` key.

    Attributes:
        kind: Its value type.
        description: A one-sentence description.
        minimum: Least number (WHOLE, NUMBER, WHOLES).
        maximum: Greatest number.
        choices: What may be written (CHOICE, CHOICE_OR_DURATION).
        nested_keys: Its nested keys (MAPPING, TEXT_OR_MAPPING, RULES).
        required: Whether the mapping around it must have it.
    """

    name: str
    kind: XDrayValueKind
    description: str
    minimum: float = 0
    maximum: float = 0
    choices: tuple[str, ...] = ()
    nested_keys: tuple[KeySpec, ...] = ()
    required: bool = False


SCHEDULE_KEYS: Final = (
    KeySpec(
        "cron",
        XDrayValueKind.STRING,
        "Five cron fields, or six with seconds in front; @hourly, @daily …; `@every 90s`; `never`: "
        "only by `dray run`.",
        required=True,
    ),
    KeySpec("timezone", XDrayValueKind.STRING, "Time zone of the fields; UTC by default."),
    KeySpec(
        "overlap",
        XDrayValueKind.CHOICE,
        "If the previous run is still active: skip this run, wait for that one, or replace it.",
        choices=("skip", "wait", "replace"),
    ),
    KeySpec(
        "missed",
        XDrayValueKind.CHOICE,
        "If there was no leader at the scheduled time: run once afterwards, or not at all.",
        choices=("once", "skip"),
    ),
)

AFFINITY_KEYS: Final = (
    KeySpec(
        "service",
        XDrayValueKind.STRING,
        'Tasks of this service; "shop/web" for one of another project.',
    ),
    KeySpec(
        "service_label", XDrayValueKind.STRING, 'Tasks of services with this label: "tier=backend".'
    ),
    KeySpec("node_label", XDrayValueKind.STRING, 'Nodes with this label: "disk=ssd".'),
    KeySpec(
        "required",
        XDrayValueKind.BOOLEAN,
        "Use no other nodes; by default they are only less preferred.",
    ),
    KeySpec(
        "topology",
        XDrayValueKind.STRING,
        "Nodes with the same value of this label count as near each other. By default, only the "
        "same node counts as near.",
    ),
    KeySpec(
        "weight",
        XDrayValueKind.INTEGER,
        "Weight of a preference; 50 by default.",
        minimum=1,
        maximum=100,
    ),
)

TOLERATION_KEYS: Final = (
    KeySpec("key", XDrayValueKind.STRING, "Key of the taint.", required=True),
    KeySpec("value", XDrayValueKind.STRING, "Its value; any value by default."),
    KeySpec(
        "effect",
        XDrayValueKind.CHOICE,
        "Which taints: those that keep new tasks away, or also those that stop running ones.",
        choices=("no_schedule", "no_execute"),
    ),
)

_TARGET_PER_REPLICA: Final = KeySpec(
    "target",
    XDrayValueKind.NUMBER,
    "Value for each replica.",
    minimum=1e-6,
    maximum=1e12,
    required=True,
)
PROMETHEUS_KEYS: Final = (
    KeySpec(
        "url",
        XDrayValueKind.STRING,
        'A service of the project: "http://prometheus:9090"; or another host, if the setting '
        "prometheus_hosts names it.",
        required=True,
    ),
    KeySpec(
        "query", XDrayValueKind.STRING, "A query with one number as its result.", required=True
    ),
    _TARGET_PER_REPLICA,
)
QUEUE_KEYS: Final = (
    KeySpec(
        "command",
        XDrayValueKind.STRING,
        'Command for the shell in the container: "redis-cli -h queue llen jobs".',
        required=True,
    ),
    _TARGET_PER_REPLICA,
)
AUTOSCALE_KEYS: Final = (
    KeySpec(
        "min",
        XDrayValueKind.INTEGER,
        "Minimum number of replicas. 0: scale to zero while there are no connections.",
        minimum=0,
        maximum=1_000_000,
        required=True,
    ),
    KeySpec(
        "max",
        XDrayValueKind.INTEGER,
        "Maximum number of replicas.",
        minimum=1,
        maximum=1_000_000,
        required=True,
    ),
    KeySpec(
        "cpu_percent",
        XDrayValueKind.INTEGER,
        "Target for the average use of the CPU reservation, in percent. Without one: "
        "of the limit, or of one CPU.",
        minimum=1,
        maximum=1000,
    ),
    KeySpec(
        "memory_percent",
        XDrayValueKind.INTEGER,
        "Target for the average use of the memory reservation, in percent. Without "
        "one: of the limit.",
        minimum=1,
        maximum=1000,
    ),
    KeySpec(
        "connections",
        XDrayValueKind.INTEGER,
        "New TCP connections per second for each replica.",
        minimum=1,
        maximum=1_000_000,
    ),
    KeySpec(
        "requests",
        XDrayValueKind.INTEGER,
        "Requests per second through the cluster's proxies for each replica.",
        minimum=1,
        maximum=1_000_000,
    ),
    KeySpec(
        "prometheus",
        XDrayValueKind.MAPPING,
        "The result of a query to Prometheus, every 15 s.",
        nested_keys=PROMETHEUS_KEYS,
    ),
    KeySpec(
        "queue",
        XDrayValueKind.MAPPING,
        "The length of a queue, printed by a command in one of its containers every 15 s.",
        nested_keys=QUEUE_KEYS,
    ),
)

CANARY_KEYS: Final = (
    KeySpec(
        "steps",
        XDrayValueKind.INTEGER_LIST,
        "Shares of the traffic in percent; [5, 25, 50] by default. The other replicas follow.",
        minimum=1,
        maximum=100,
    ),
    KeySpec("pause", XDrayValueKind.STRING, "How long each step lasts: 10m; 5m by default."),
    KeySpec(
        "error_percent",
        XDrayValueKind.NUMBER,
        "Roll back when the error rate is higher than that of the old revision by so many "
        "percentage points; 1 by default.",
        minimum=0,
        maximum=100,
    ),
)

GPU_KEYS: Final = (
    KeySpec(
        "count",
        XDrayValueKind.INTEGER,
        "Number of GPUs; by default that of gpus or devices, or 1.",
        minimum=1,
        maximum=64,
    ),
    KeySpec(
        "fraction",
        XDrayValueKind.NUMBER,
        "Share of one GPU: 0.25 is a quarter.",
        minimum=0.001,
        maximum=1,
    ),
    KeySpec("models", XDrayValueKind.STRING_LIST, "Accepted models; any by default."),
)

_FORWARD_AUTH_KEYS: Final = (
    KeySpec(
        "service",
        XDrayValueKind.STRING,
        'The service to ask; "sso/auth" for one of another project.',
        required=True,
    ),
    KeySpec(
        "port",
        XDrayValueKind.INTEGER,
        "Port in its containers.",
        minimum=1,
        maximum=65_535,
        required=True,
    ),
    KeySpec("path", XDrayValueKind.STRING, "Path and query to request; / by default."),
    KeySpec(
        "headers",
        XDrayValueKind.STRING_LIST,
        "Headers of its response to pass on, such as Remote-User; clients cannot set them.",
    ),
)

INGRESS_KEYS: Final = (
    KeySpec(
        "host",
        XDrayValueKind.STRING,
        "Host name; *.example.com matches a.example.com, but not a.b.example.com.",
        required=True,
    ),
    KeySpec(
        "port",
        XDrayValueKind.INTEGER,
        "Port in the service's containers.",
        minimum=1,
        maximum=65_535,
        required=True,
    ),
    KeySpec(
        "path", XDrayValueKind.STRING, "Only this path and those below it; the longest match wins."
    ),
    KeySpec(
        "scheme",
        XDrayValueKind.CHOICE,
        "https, which is the default, or http.",
        choices=("https", "http"),
    ),
    KeySpec(
        "certificate",
        XDrayValueKind.STRING,
        "Secret with a certificate and its key as PEM; without it dray gets a certificate.",
    ),
    KeySpec(
        "redirect_from", XDrayValueKind.STRING_LIST, "Other host names that redirect to this one."
    ),
    KeySpec(
        "strip_path", XDrayValueKind.BOOLEAN, "Remove the path above from requests to the service."
    ),
    KeySpec(
        "users",
        XDrayValueKind.LABELS,
        "Basic authentication: user names and their bcrypt password hashes.",
    ),
    KeySpec(
        "allow",
        XDrayValueKind.STRING_LIST,
        "Addresses and ranges of the only clients to admit: 192.0.2.0/24, 2001:db8::/32.",
    ),
    KeySpec(
        "forward_auth",
        XDrayValueKind.MAPPING,
        "A service that is asked about each request; a status of 2xx admits it.",
        nested_keys=_FORWARD_AUTH_KEYS,
    ),
    KeySpec("headers", XDrayValueKind.LABELS, "Headers to add to every response."),
    KeySpec(
        "body_max", XDrayValueKind.SIZE, "Maximum size of a request body; unlimited by default."
    ),
    KeySpec(
        "timeout",
        XDrayValueKind.STRING,
        "How long the service may take to begin its response: 30s.",
    ),
    KeySpec(
        "sticky",
        XDrayValueKind.BOOLEAN,
        "Sticky sessions: a cookie keeps each client on one replica.",
    ),
    KeySpec("compress", XDrayValueKind.BOOLEAN, "Compress responses for clients that accept it."),
    KeySpec(
        "grpc", XDrayValueKind.BOOLEAN, "The service speaks HTTP/2 without TLS, like gRPC servers."
    ),
    KeySpec(
        "unavailable_page",
        XDrayValueKind.STRING,
        "HTML of the 503 page, shown while the service is stopped or accepts no connections.",
    ),
    KeySpec(
        "shared_with",
        XDrayValueKind.STRING_LIST,
        "Other projects that may add routes below this one: names, or patterns such as `shop-*`.",
    ),
)

_SHARING_KEYS: Final = (
    KeySpec(
        "shared_with",
        XDrayValueKind.STRING_LIST,
        "Other projects that may use it: names, or patterns such as `shop-*`.",
    ),
)
_DECRYPT_KEY: Final = KeySpec(
    "decrypt",
    XDrayValueKind.BOOLEAN,
    "`false` passes a SOPS file on encrypted, for a container that decrypts it.",
)
_COMMAND_KEY: Final = KeySpec(
    "command",
    XDrayValueKind.STRING_LIST,
    "A program that prints the secret, with its arguments; `dray up` runs it on the client.",
)
_HOOK_KEYS: Final = (
    KeySpec("command", XDrayValueKind.COMMAND, "The command and its arguments.", required=True),
    KeySpec("user", XDrayValueKind.STRING, "User that runs it; the container's by default."),
    KeySpec("privileged", XDrayValueKind.BOOLEAN, "Run it with all privileges."),
    KeySpec("working_dir", XDrayValueKind.STRING, "Its directory; the container's by default."),
    KeySpec("environment", XDrayValueKind.VARIABLES, "Variables beside the container's."),
)
_KEEP_KEYS: Final = (
    KeySpec("last", XDrayValueKind.INTEGER, "The newest backups.", maximum=KEEP_COUNT_MAX),
    KeySpec(
        "within", XDrayValueKind.STRING, "All backups of this time before the newest; at most 744h."
    ),
    *(
        KeySpec(
            key,
            XDrayValueKind.INTEGER,
            f"The last backup of each of this many {periods} that have one.",
            maximum=KEEP_COUNT_MAX,
        )
        for key, periods in (
            ("hourly", "hours"),
            ("daily", "days"),
            ("weekly", "weeks"),
            ("monthly", "months"),
            ("yearly", "years"),
        )
    ),
)
BACKUP_KEYS: Final = (
    KeySpec("to", XDrayValueKind.STRING, "Name of the backup target.", required=True),
    KeySpec(
        "schedule",
        XDrayValueKind.STRING,
        "When backups start, written like a job's `schedule.cron`; `@daily` by default.",
    ),
    KeySpec(
        "timezone",
        XDrayValueKind.STRING,
        "Time zone of `schedule`, `verify` and `keep`; UTC by default.",
    ),
    KeySpec(
        "keep",
        XDrayValueKind.INTEGER_OR_MAPPING,
        "How many of the newest scheduled backups are kept, or tiers, as in restic; by default, "
        "tiers that reach back a year.",
        minimum=1,
        maximum=KEEP_COUNT_MAX,
        nested_keys=_KEEP_KEYS,
    ),
    KeySpec(
        "verify",
        XDrayValueKind.STRING,
        "Schedule on which the newest backup is restored, and a database is started on it. By "
        "default, it is read once a week; `never` turns that off.",
    ),
    KeySpec(
        "pause",
        XDrayValueKind.STRING,
        "The longest time for which writers may be frozen, 100ms to 5m; 10s by default.",
    ),
    KeySpec(
        "consistent",
        XDrayValueKind.BOOLEAN,
        "`false` reads the files in place, with no pause and no local copy: for uploads and dumps.",
    ),
    KeySpec(
        "service",
        XDrayValueKind.STRING,
        "Whose container runs the hooks and the health check; by default the only long-running "
        "service that mounts the volume.",
    ),
    KeySpec(
        "before",
        XDrayValueKind.COMMAND,
        "A hook that runs before the files are read.",
        nested_keys=_HOOK_KEYS,
    ),
    KeySpec(
        "after",
        XDrayValueKind.COMMAND,
        "A hook that runs after the files were read; it takes the same keys as `before`.",
        nested_keys=_HOOK_KEYS,
    ),
    KeySpec(
        "hook_timeout", XDrayValueKind.STRING, "Timeout of each hook, 1s to 24h; 1h by default."
    ),
)
_BACKUP_KEY: Final = KeySpec(
    "backup",
    XDrayValueKind.FALSE_OR_MAPPING,
    "Back up the data on a schedule; `false` turns the cluster's default off.",
    nested_keys=BACKUP_KEYS,
)
MOUNT_KEYS: Final = (_BACKUP_KEY,)
REPLICATION_KEYS: Final = (
    KeySpec(
        "copies",
        XDrayValueKind.INTEGER,
        "Number of nodes that hold the data, including the node that uses it. The default is the "
        "cluster's setting, or 1 if there is none.",
        minimum=1,
        maximum=COPIES_MAX,
    ),
    KeySpec(
        "every",
        XDrayValueKind.STRING,
        "How often a snapshot is sent to the replicas, 5s to 24h. By default, changes are sent "
        "as they come.",
    ),
)
RESOURCE_KEYS_BY_SECTION: Final[dict[str, tuple[KeySpec, ...]]] = {
    "networks": _SHARING_KEYS,
    "volumes": (*_SHARING_KEYS, _BACKUP_KEY, *REPLICATION_KEYS),
    "configs": (*_SHARING_KEYS, _DECRYPT_KEY),
    "secrets": (*_SHARING_KEYS, _DECRYPT_KEY, _COMMAND_KEY),
}
RESOURCE_SECTIONS: Final = tuple(RESOURCE_KEYS_BY_SECTION)

_SET_KEYS: Final = (
    KeySpec("name", XDrayValueKind.STRING, "Services with the same name form one set."),
    KeySpec(
        "primary",
        XDrayValueKind.COMMAND,
        "A command that exits with 0 in the primary's container; that member is updated last. A "
        "string runs in `/bin/sh`.",
    ),
)
SERVICE_KEYS: Final = (
    KeySpec(
        "schedule",
        XDrayValueKind.STRING_OR_MAPPING,
        "When a job runs: cron fields, or a mapping with a time zone.",
        nested_keys=SCHEDULE_KEYS,
    ),
    KeySpec("singleton", XDrayValueKind.BOOLEAN, "At most one copy at any time."),
    KeySpec(
        "affinity",
        XDrayValueKind.STRING_OR_MAPPING_LIST,
        "Run on the same node as these, or near them.",
        nested_keys=AFFINITY_KEYS,
    ),
    KeySpec(
        "anti_affinity",
        XDrayValueKind.STRING_OR_MAPPING_LIST,
        "Do not run on the same node as these, or near them.",
        nested_keys=AFFINITY_KEYS,
    ),
    KeySpec(
        "priority",
        XDrayValueKind.INTEGER,
        "Priority of the service, which decides preemption and the order in which tasks are "
        "placed; 0 by default.",
        minimum=-PRIORITY_MAX,
        maximum=PRIORITY_MAX,
    ),
    KeySpec(
        "preempt",
        XDrayValueKind.BOOLEAN,
        "Stop tasks of lower priority when there is no free capacity.",
    ),
    KeySpec(
        "policy",
        XDrayValueKind.CHOICE,
        "Bin-pack nodes one after another, or spread over all. By default, tasks that "
        "reserve memory are packed, and others join their project or the least loaded node.",
        choices=("binpack", "spread"),
    ),
    KeySpec(
        "tolerations",
        XDrayValueKind.STRING_OR_MAPPING_LIST,
        'Node taints that the service tolerates: "key", "key=value", or mappings.',
        nested_keys=TOLERATION_KEYS,
    ),
    KeySpec(
        "volume_loss",
        XDrayValueKind.CHOICE_OR_DURATION,
        "What happens when the node with the service's volume is lost. With wait, the service "
        "waits for that node. With accept, it starts with an empty volume. With a duration such as "
        "1m, it fails over to a replica if at most that span of writes is lost; at most 168h.",
        choices=("wait", "accept"),
    ),
    KeySpec(
        "session_affinity",
        XDrayValueKind.CHOICE,
        "client_ip: all connections of a client go to the same replica.",
        choices=("none", "client_ip"),
    ),
    KeySpec(
        "prefer_same_zone",
        XDrayValueKind.BOOLEAN,
        "Connections go to replicas in the caller's zone while one is ready.",
    ),
    KeySpec(
        "set",
        XDrayValueKind.BOOLEAN_STRING_OR_MAPPING,
        "Whether its replicas are members of a set, or the set's name. Members are spread, and "
        "stop one at a time. By default, sets are recognized.",
        nested_keys=_SET_KEYS,
    ),
    KeySpec(
        "unavailable_max",
        XDrayValueKind.INTEGER,
        "Disruption budget: replicas that may be down during an update, a drain or a volume move; "
        "all by default, or one member of a set. The value 0 forbids drains and rebalancing. For "
        "other operations, it counts as 1.",
        minimum=0,
        maximum=1_000_000,
    ),
    KeySpec(
        "on_unhealthy",
        XDrayValueKind.CHOICE,
        "An unhealthy container keeps running, restarts within `unavailable_max` (one at a time "
        "by default), or restarts at once. By default, keep if it has data or was never healthy, "
        "otherwise restart.",
        choices=("keep", "restart", "restart_at_once"),
    ),
    KeySpec(
        "on_restart",
        XDrayValueKind.CHOICE,
        "A replica that starts again on its node keeps its container, as with Compose, or gets a "
        "new one, as with Swarm. By default, keep.",
        choices=("keep", "replace"),
    ),
    KeySpec(
        "wait_for_ports",
        XDrayValueKind.BOOLEAN,
        "With false, a task without a health check serves as soon as it starts, and an update "
        "without an `order` stops the old task first. dray then also reports no problem if "
        "nothing listens on a published port. True by default.",
    ),
    KeySpec(
        "timeout",
        XDrayValueKind.STRING,
        "How long a container of a job may run: 30m. It is then stopped, and the job has failed "
        "and is not retried. By default there is no limit.",
    ),
    KeySpec(
        "failover_delay",
        XDrayValueKind.STRING,
        "How long a node must be down before the service's tasks there are replaced: 30s; at "
        "most 24h. The default is the cluster's delay. If neither is set, a replicated volume "
        "fails over after its node has not responded for 30s.",
    ),
    KeySpec(
        "rebalance",
        XDrayValueKind.CHOICE,
        "Whether its tasks may move to balance the nodes: never, on request, or "
        "automatically. The cluster's setting by default.",
        choices=("off", "suggest", "on"),
    ),
    KeySpec(
        "autoscale",
        XDrayValueKind.MAPPING,
        "Automatic scaling: limits and targets; the target that needs the most replicas wins.",
        nested_keys=AUTOSCALE_KEYS,
    ),
    KeySpec(
        "canary",
        XDrayValueKind.MAPPING,
        "Updates move the traffic to the new revision step by step, and back if it fails.",
        nested_keys=CANARY_KEYS,
    ),
    KeySpec(
        "blue_green",
        XDrayValueKind.BOOLEAN,
        "Updates start all new replicas next to the old ones; `dray promote` switches the traffic.",
    ),
    KeySpec("disk", XDrayValueKind.SIZE, "Disk space to reserve in Docker's data directory."),
    KeySpec(
        "gpu",
        XDrayValueKind.MAPPING,
        "GPUs: which, how many, or which share of one.",
        nested_keys=GPU_KEYS,
    ),
    KeySpec(
        "docker_socket",
        XDrayValueKind.CHOICE,
        "What a service that mounts Docker's socket gets: the API of the whole cluster "
        "(default), or only its node's engine.",
        choices=("cluster", "engine"),
    ),
    KeySpec(
        "read_metrics",
        XDrayValueKind.BOOLEAN,
        "Serve the metrics of all nodes and projects on 127.0.0.1:7408 in its containers, for "
        "Prometheus. Not for tenants.",
    ),
    KeySpec(
        "ingress",
        XDrayValueKind.STRING_OR_MAPPING_LIST,
        'Host names of the service: "shop.example.com:8000/https", or mappings.',
        nested_keys=INGRESS_KEYS,
    ),
)

PROJECT_KEYS: Final = (
    KeySpec(
        "version",
        XDrayValueKind.INTEGER,
        "Version of these keys.",
        minimum=X_DRAY_VERSION,
        maximum=X_DRAY_VERSION,
    ),
    KeySpec(
        "policy",
        XDrayValueKind.CHOICE,
        "Default policy of the services.",
        choices=("binpack", "spread"),
    ),
    KeySpec(
        "gang",
        XDrayValueKind.BOOLEAN,
        "Start all tasks of the project or none.",
    ),
    KeySpec("labels", XDrayValueKind.LABELS, "Labels of the project."),
)


def suggest_alternative(key: str, known: Mapping[str, object]) -> str:
    """Return "did you mean …?", or the list of valid keys."""
    matches = difflib.get_close_matches(key.lower().replace("-", "_"), known, n=1, cutoff=0.6)
    return f"did you mean {matches[0]}?" if matches else "valid names: " + ", ".join(known)
