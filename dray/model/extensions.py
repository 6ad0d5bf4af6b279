"""The `x-dray` settings of a service: what Compose has no words for."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from dray.model.ingress import IngressRoute

__all__ = [
    "FAILOVER_DELAY_MAX_S",
    "ONLY_BY_HAND",
    "Affinity",
    "AffinityTarget",
    "Autoscale",
    "Canary",
    "JobRun",
    "MissedTicks",
    "Overlap",
    "PackingPolicy",
    "PrometheusTarget",
    "QueueTarget",
    "RebalanceMode",
    "ServiceExtensions",
    "SessionAffinity",
    "TaintEffect",
    "Toleration",
    "VolumeLoss",
]


class PackingPolicy(enum.Enum):
    """Whether placement fills nodes one after another or uses all of them evenly."""

    INHERIT = 1
    """The project's policy; without one, BINPACK with the replicas of a service apart."""
    BINPACK = 2
    SPREAD = 3


class AffinityTarget(enum.Enum):
    """What a rule looks at on a node."""

    SERVICE = 1
    """Tasks of the service named `key` ("web" of the same project, "shop/web" of another one)."""
    SERVICE_LABEL = 2
    """Tasks of services whose label `key` is `value`."""
    NODE_LABEL = 3
    """The node's own label `key` is `value`."""


@dataclass(frozen=True, slots=True)
class Affinity:
    """Run near, or away from, something.

    Attributes:
        target: What is looked at.
        key: Service or label name.
        value: Value of the label.
        anti: Away from it rather than near.
        required: Refuse other nodes; else prefer.
        topology: Node label within which things count as near ("zone"); empty: the node itself.
        weight: Strength of a preference, 1 to 100.
    """

    target: AffinityTarget
    key: str
    value: str = ""
    anti: bool = False
    required: bool = False
    topology: str = ""
    weight: int = 50


class TaintEffect(enum.Enum):
    """What a taint keeps away: new tasks, or also those that run."""

    NO_SCHEDULE = 1
    NO_EXECUTE = 2


@dataclass(frozen=True, slots=True)
class Toleration:
    """A node's taint that the service bears; an empty value tolerates any value of the key."""

    key: str
    value: str = ""
    effect: TaintEffect = TaintEffect.NO_SCHEDULE


class VolumeLoss(enum.Enum):
    """What happens to a service whose only volume is on a dead node."""

    WAIT = 1
    """Stay pending until the node is back."""
    ACCEPT = 2
    """Start elsewhere with an empty volume: the data is given up."""


class SessionAffinity(enum.Enum):
    """Whether one client's connections through a VIP go to one replica."""

    NONE = 1
    CLIENT_IP = 2


class RebalanceMode(enum.Enum):
    """Whether running tasks are moved so that the nodes are used as they should be."""

    OFF = 1
    """Never."""
    SUGGEST = 2
    """When a user asks for it; the cluster only says that it would help."""
    ON = 3
    """Also by itself."""


@dataclass(frozen=True, slots=True)
class PrometheusTarget:
    """A query that the leader asks a Prometheus, or what speaks its API.

    Attributes:
        url: Its address, "http://prometheus:9090".
        query: A query with one number as its result.
        target: The share of the result for each replica, > 0.
    """

    url: str
    query: str
    target: float


@dataclass(frozen=True, slots=True)
class QueueTarget:
    """A queue whose length a command in a container of the service prints.

    Attributes:
        command: For `/bin/sh -c`.
        target: The share of the length for each replica, > 0.
    """

    command: str
    target: float


@dataclass(frozen=True, slots=True)
class Autoscale:
    """Bounds and targets of automatic scaling; the target that asks for most replicas counts.

    Attributes:
        replicas_min: Fewest replicas. 0: the last one sleeps while nobody connects to it.
        replicas_max: Most replicas, >= `replicas_min`.
        cpu_percent_target: Average use to aim at, per cent of the CPU reservation; without one, of
            the limit, or of one CPU. 0: no target, here and below.
        memory_percent_target: The same of memory, which must have a reservation or a limit.
        connections_target: New TCP connections a second that each replica should get.
        prometheus: The result of a query, or None.
        queue: The length of a queue, or None.
        requests_target: Requests a second through the cluster's proxies that each replica should
            get.
    """

    replicas_min: int
    replicas_max: int
    cpu_percent_target: int = 0
    memory_percent_target: int = 0
    connections_target: int = 0
    prometheus: PrometheusTarget | None = None
    queue: QueueTarget | None = None
    requests_target: int = 0

    @property
    def has_target(self) -> bool:
        """Whether it says what to look at."""
        numbers = (
            self.cpu_percent_target,
            self.memory_percent_target,
            self.connections_target,
            self.requests_target,
        )
        return any(numbers) or self.prometheus is not None or self.queue is not None

    def clamped(self, replicas: int) -> int:
        """Return a number of replicas, or the bound that it is beyond; the last one only sleeps."""
        return max(1, self.replicas_min, min(self.replicas_max, replicas))


@dataclass(frozen=True, slots=True)
class Canary:
    """How canary updates move the traffic to the new revision.

    Attributes:
        steps: Shares of the traffic, per cent, from 1 to 100, ascending. Empty: all at once, when
            somebody says so (blue-green).
        pause_s: How long each share is watched, seconds.
        error_percent: How many more of 100 requests may fail than with the old revision.
    """

    steps: tuple[int, ...] = ()
    pause_s: float = 300.0
    error_percent: float = 1.0

    @property
    def is_blue_green(self) -> bool:
        """Whether the traffic moves at once, by hand."""
        return not self.steps


FAILOVER_DELAY_MAX_S: Final = 86_400.0
"""The longest failover delay of a service or a cluster."""

ONLY_BY_HAND: Final = "never"
"""The schedule of a job that runs when somebody asks for it."""


class Overlap(enum.Enum):
    """What a tick of a job does while an earlier run is under way."""

    SKIP = 1
    """Nothing: the job runs again at the next tick."""
    WAIT = 2
    """It runs when the earlier run has ended. Several ticks that wait are one run."""
    REPLACE = 3
    """The earlier run is ended, then it runs."""


class MissedTicks(enum.Enum):
    """What becomes of ticks that passed while no scheduler led."""

    ONCE = 1
    """The job runs once afterwards, however many there were."""
    SKIP = 2


@dataclass(frozen=True, slots=True)
class JobRun:
    """Marks a service as one run of a job, or of another service with a command of its own.

    Attributes:
        job: The service that it was made from.
        number: The number of the run, from 1; it grows with each run of the job.
        due_unix_s: The tick that it runs for; 0: somebody asked for it.
        stopped: Why it is to end early; empty: it is not.
    """

    job: str
    number: int
    due_unix_s: float = 0.0
    stopped: str = ""


@dataclass(frozen=True, slots=True)
class ServiceExtensions:
    """`x-dray:` of one service.

    Attributes:
        singleton: At most one copy at any time, whatever fails.
        priority: Higher displaces lower when there is no room, -1000 to 1000.
        preempt: Whether it may displace tasks of lower priority.
        policy: How it is packed.
        affinities: Near to and away from what.
        tolerations: Taints it bears.
        volume_loss: What the loss of a node with its volume means.
        session_affinity: Whether clients stick to a replica.
        schedule: Times of a job as five cron fields, as six with seconds, as "@every 90s", or
            `ONLY_BY_HAND`; empty: run once when applied.
        schedule_timezone: IANA name; empty: UTC.
        unavailable_max: Replicas that may be away or on the move at once for planned work (drain,
            rebalance); None: all, since each one's successor runs first.
        autoscale: Bounds of automatic scaling, or None.
        rebalance: Whether its tasks are moved to even out the nodes; None: as the cluster says.
        ingress: By which host names the cluster's proxies lead to it.
        overlap: What a tick does while an earlier run is under way.
        missed: What becomes of ticks that passed while no scheduler led.
        run: Which run of a job the service is; None: it is none.
        canary: How canary updates move the traffic; None: task by task.
        failover_delay_s: How long a node must be down before its tasks are replaced; None: the
            cluster's delay.
    """

    singleton: bool = False
    priority: int = 0
    preempt: bool = False
    policy: PackingPolicy = PackingPolicy.INHERIT
    affinities: tuple[Affinity, ...] = ()
    tolerations: tuple[Toleration, ...] = ()
    volume_loss: VolumeLoss = VolumeLoss.WAIT
    session_affinity: SessionAffinity = SessionAffinity.NONE
    schedule: str = ""
    schedule_timezone: str = ""
    unavailable_max: int | None = None
    autoscale: Autoscale | None = None
    rebalance: RebalanceMode | None = None
    ingress: tuple[IngressRoute, ...] = ()
    overlap: Overlap = Overlap.SKIP
    missed: MissedTicks = MissedTicks.ONCE
    run: JobRun | None = None
    canary: Canary | None = None
    failover_delay_s: float | None = None
