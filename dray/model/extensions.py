"""Defines the `x-dray` settings of a service, which extend the Compose Specification."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final

from dray.model.ingress import IngressRoute


class PackingPolicy(enum.Enum):
    """Whether placement fills nodes one after another or uses all of them evenly."""

    INHERIT = 1
    """The project's policy; without one, only reserved tasks are packed, with replicas apart."""
    BINPACK = 2
    SPREAD = 3


class AffinityTarget(enum.Enum):
    """What an affinity rule matches on a node."""

    SERVICE = 1
    """Tasks of the service named `key` ("web" of the same project, "shop/web" of another one)."""
    SERVICE_LABEL = 2
    """Tasks of services whose label `key` is `value`."""
    NODE_LABEL = 3
    """The node's own label `key` is `value`."""


@dataclass(frozen=True, slots=True)
class Affinity:
    """An affinity or anti-affinity rule for placement.

    Attributes:
        target: What the rule matches.
        key: Service or label name.
        value: Value of the label.
        anti: The rule is an anti-affinity.
        required: A hard rule; otherwise a preference.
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
    """Whether a taint blocks new tasks, or also evicts running ones."""

    NO_SCHEDULE = 1
    NO_EXECUTE = 2


@dataclass(frozen=True, slots=True)
class Toleration:
    """A node taint that the service tolerates; an empty value matches any value of the key."""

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


class UnhealthyAction(enum.Enum):
    """What a node does with an unhealthy container that has a restart policy."""

    KEEP = 1
    """The container keeps running, as with Compose."""
    RESTART = 2
    """The container is restarted within the service's budget, by default one replica at a time."""
    RESTART_AT_ONCE = 3
    """The container is restarted whatever the other replicas do, as with Swarm."""


class RestartAction(enum.Enum):
    """Which container a replica gets when it starts again on its node."""

    KEEP = 1
    """The one that it had, with its files, as with Compose."""
    REPLACE = 2
    """A new one, as with Swarm."""


class RebalanceMode(enum.Enum):
    """Whether running tasks are moved to rebalance the nodes."""

    OFF = 1
    """Never."""
    SUGGEST = 2
    """Only on request; the cluster suggests it when it would help."""
    ON = 3
    """Also automatically."""


@dataclass(frozen=True, slots=True)
class PrometheusTarget:
    """An autoscaling target based on a Prometheus query, which the leader runs.

    Attributes:
        url: The server's address, "http://prometheus:9090".
        query: A query with one number as its result.
        target: The share of the result for each replica, > 0.
    """

    url: str
    query: str
    target: float


@dataclass(frozen=True, slots=True)
class QueueTarget:
    """An autoscaling target based on a queue length, printed by a command in a container.

    Attributes:
        command: For `/bin/sh -c`.
        target: The share of the length for each replica, > 0.
    """

    command: str
    target: float


@dataclass(frozen=True, slots=True)
class Autoscale:
    """Autoscaling bounds and targets; the target that needs the most replicas wins.

    Attributes:
        replicas_min: Fewest replicas. 0: scale to zero while there are no connections.
        replicas_max: Most replicas, >= `replicas_min`.
        cpu_percent_target: Average use to aim at, percent of the CPU reservation; without one, of
            the limit, or of one CPU. 0: no target, here and below.
        memory_percent_target: Like `cpu_percent_target`, but for memory, which must have a
            reservation or a limit.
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
        """Whether any target is set."""
        numbers = (
            self.cpu_percent_target,
            self.memory_percent_target,
            self.connections_target,
            self.requests_target,
        )
        return any(numbers) or self.prometheus is not None or self.queue is not None

    def clamped(self, replicas: int) -> int:
        """Clamp a replica count to the bounds, and to at least 1: the last replica only sleeps."""
        return max(1, self.replicas_min, min(self.replicas_max, replicas))


@dataclass(frozen=True, slots=True)
class Canary:
    """How canary updates move the traffic to the new revision.

    Attributes:
        steps: Shares of the traffic, percent, from 1 to 100, ascending. Empty: all at once, on
            promotion (blue-green).
        pause_s: How long each share is watched, seconds.
        error_percent: Percentage points by which the error rate may exceed the old revision's.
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
"""The schedule of a job that runs only on request."""


class Overlap(enum.Enum):
    """The concurrency policy of a scheduled job: what happens if the previous run is active."""

    SKIP = 1
    """Nothing: the job runs again at the next tick."""
    WAIT = 2
    """Start when the previous run has finished. Several waiting runs merge into one."""
    REPLACE = 3
    """Stop the previous run, then start."""


class MissedTicks(enum.Enum):
    """What happens to scheduled runs that were missed while there was no leader."""

    ONCE = 1
    """The job runs once afterwards, however many there were."""
    SKIP = 2


@dataclass(frozen=True, slots=True)
class JobRun:
    """Marks a service as one run of a job, or of another service with a command of its own.

    Attributes:
        job: The service that it was made from.
        number: The number of the run, from 1; it grows with each run of the job.
        due_unix_s: The scheduled time that it runs for; 0: it was started manually.
        stopped: Why the run is being stopped early; empty: it is not.
        is_attached: The run's container starts once a client has attached.
        is_standalone: The run's service was not deployed when it was created.
    """

    job: str
    number: int
    due_unix_s: float = 0.0
    stopped: str = ""
    is_attached: bool = False
    is_standalone: bool = False


@dataclass(frozen=True, slots=True)
class SetOptions:
    """`x-dray.set`: whether a service's replicas are members of a set.

    Attributes:
        name: Services of a project with the same name form one set; empty: those with one program.
        is_denied: The replicas are not members, even if they look like it.
        primary_command: Exits with 0 in the container of the primary, which is updated last.
    """

    name: str = ""
    is_denied: bool = False
    primary_command: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ServiceExtensions:
    """`x-dray:` of one service.

    Attributes:
        singleton: The service runs at most one copy at any time, whatever fails.
        priority: Higher preempts lower when capacity is short, -1000 to 1000.
        preempt: Whether the service may preempt tasks of lower priority.
        policy: How the service is packed.
        affinities: Affinity and anti-affinity rules.
        tolerations: Taints that it tolerates.
        volume_loss: What the loss of a node with its volume means.
        session_affinity: Whether clients stick to a replica.
        schedule: Times of a job as five cron fields, as six with seconds, as "@every 90s", or
            `ONLY_BY_HAND`; empty: run once when applied.
        schedule_timezone: IANA name; empty: UTC.
        unavailable_max: Disruption budget: replicas that may be unavailable or moving at once
            during an update, a drain, a rebalancing or a volume move; None: all.
        autoscale: Bounds of automatic scaling, or None.
        rebalance: Whether rebalancing moves its tasks; None: the cluster's setting.
        ingress: The service's ingress routes.
        overlap: What happens when a run is due while the previous one is active.
        missed: What happens to runs that were missed while there was no leader.
        run: Which run of a job the service is; None: it is none.
        canary: How canary updates move the traffic; None: task by task.
        failover_delay_s: How long a node must be down before its tasks are replaced; None: the
            cluster's delay.
        volume_loss_max_s: The service fails over to a replica of its volumes automatically if at
            most this many seconds of writes are lost, up to 7 days; 0: never. With a duration,
            `volume_loss` is WAIT.
        prefer_same_zone: Connections go to replicas in the caller's zone while one is ready.
        on_unhealthy: What a node does with an unhealthy container. None: KEEP for a container with
            data or one that was never healthy, otherwise RESTART.
        has_swarm_defaults: The Docker API created it, so an absent `on_unhealthy` means
            RESTART_AT_ONCE. Not compared: `dray up` of the same file changes nothing.
        member_set: Whether the replicas are members of a set. None: the cluster recognizes sets by
            their programs and data.
        skips_port_check: A task without a health check serves as soon as it starts.
        has_explicit_wait: The file says `volume_loss: wait`, so no default applies.
        on_restart: Which container a replica gets when it starts again on its node. None: KEEP, or
            REPLACE with `has_swarm_defaults`.
        timeout_s: How long a container of a job may run before it is stopped and has failed; 0: any
            time.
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
    volume_loss_max_s: float = 0.0
    prefer_same_zone: bool = False
    on_unhealthy: UnhealthyAction | None = None
    has_swarm_defaults: bool = field(default=False, compare=False)
    member_set: SetOptions | None = None
    skips_port_check: bool = False
    has_explicit_wait: bool = False
    on_restart: RestartAction | None = None
    timeout_s: float = 0.0

    @property
    def unhealthy_action(self) -> UnhealthyAction | None:
        """`on_unhealthy` as nodes get it."""
        default = UnhealthyAction.RESTART_AT_ONCE if self.has_swarm_defaults else None
        return self.on_unhealthy or default
