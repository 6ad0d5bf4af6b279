"""Defines the desired state of a service: replicas, placement, networking and update policy.

`ServiceSpec.keeps_tasks_of` decides what a change replaces. `TaskTemplate` makes a task: a change
in it replaces running ones, but for the restart rule; so does one of `ports` or of the pinned
image. Everything else (replicas, placement, update policy …) changes without touching a healthy
container.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field, replace
from typing import Final

from dray.images import imported_reference
from dray.model.container import ContainerSpec, ImageOptions, ImagePin, PullPolicy
from dray.model.extensions import ONLY_BY_HAND, RestartAction, ServiceExtensions
from dray.model.ports import PublishedPort
from dray.model.resources import ResourceReservations
from dray.model.values import StringMap


class ServiceModeKind(enum.Enum):
    """How the tasks of a service are counted (`deploy.mode`)."""

    REPLICATED = 1
    GLOBAL = 2
    REPLICATED_JOB = 3
    GLOBAL_JOB = 4


GLOBAL_KINDS: Final = frozenset({ServiceModeKind.GLOBAL, ServiceModeKind.GLOBAL_JOB})
"""Modes with a task on every node that suits."""

JOB_KINDS: Final = frozenset({ServiceModeKind.REPLICATED_JOB, ServiceModeKind.GLOBAL_JOB})
"""Modes whose tasks run to completion."""


@dataclass(frozen=True, slots=True)
class ServiceMode:
    """The mode and replica count of a service.

    Attributes:
        kind: How the tasks are counted.
        replicas: Slots of REPLICATED, completions of REPLICATED_JOB, >= 0; 0 with the global kinds.
        parallel_max: Tasks of REPLICATED_JOB that run at once, >= 1; 0: all.
    """

    kind: ServiceModeKind = ServiceModeKind.REPLICATED
    replicas: int = 1
    parallel_max: int = 0

    @property
    def is_off(self) -> bool:
        """Whether a service is to have no task, as after `dray stop`."""
        return self.kind is ServiceModeKind.REPLICATED and not self.replicas


class RestartCondition(enum.Enum):
    """Which exits cause a task to be restarted on its node."""

    ANY = 1
    ON_FAILURE = 2
    NONE = 3
    UNLESS_STOPPED = 4


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """The restart policy of a container (`restart`, `deploy.restart_policy`).

    Attributes:
        condition: Which exits cause a restart.
        delay_s: Longest pause before a restart, seconds; 0: the default. The first one if attempts
            are limited.
        attempts_max: Restarts within the window before giving up; None: no limit. With the
            condition NONE, 0 tells a file that says "no" from one that says nothing.
        window_s: How long a container must run to count as started well, and the window of
            `attempts_max`, seconds.
    """

    condition: RestartCondition = RestartCondition.ANY
    delay_s: float = 5.0
    attempts_max: int | None = None
    window_s: float = 0.0

    @property
    def is_forbidden(self) -> bool:
        """Whether the file says "no", so that not even a fault of the cluster repeats a run."""
        return self.condition is RestartCondition.NONE and self.attempts_max == 0

    def always_restarts(self, *, is_success: bool) -> bool:
        """Return whether every exit of that kind causes a restart."""
        if self.attempts_max is not None or self.condition is RestartCondition.NONE:
            return False
        return not is_success or self.condition is not RestartCondition.ON_FAILURE


class UpdateOrder(enum.Enum):
    """Whether an update stops the old task before it starts the new one."""

    STOP_FIRST = 1
    START_FIRST = 2


class FailureAction(enum.Enum):
    """What a rollout does when a new task fails."""

    PAUSE = 1
    CONTINUE = 2
    ROLLBACK = 3


@dataclass(frozen=True, slots=True)
class UpdatePolicy:
    """How tasks are replaced (`deploy.update_config`, `deploy.rollback_config`).

    Attributes:
        parallelism: Tasks replaced at once; 0: all.
        delay_s: Pause between batches, seconds.
        failure_action: What a failure does.
        monitor_s: How long after its start a task's failure counts, seconds.
        failure_ratio_max: Share of failed tasks that is tolerated, 0 to 1.
        order: Stop first or start first.
        prefers_rollback: The Compose file has no `failure_action`, so a service without data is
            rolled back instead of paused. Not compared: it alone makes no new revision.
        has_default_order: The Compose file has no `order`, so the successor starts first where that
            is safe. Not compared.
        has_default_monitor: The Compose file has no `monitor`, so only the first new task must
            outlive it. Not compared.
    """

    parallelism: int = 1
    delay_s: float = 0.0
    failure_action: FailureAction = FailureAction.PAUSE
    monitor_s: float = 5.0
    failure_ratio_max: float = 0.0
    order: UpdateOrder = UpdateOrder.STOP_FIRST
    prefers_rollback: bool = field(default=False, compare=False)
    has_default_order: bool = field(default=False, compare=False)
    has_default_monitor: bool = field(default=False, compare=False)


class ConstraintOp(enum.Enum):
    """How a placement constraint compares."""

    EQUAL = 1
    NOT_EQUAL = 2


@dataclass(frozen=True, slots=True)
class PlacementConstraint:
    """A condition on nodes, such as `node.labels.disk == ssd`: key, comparison, value."""

    key: str
    op: ConstraintOp
    value: str


# No node meets it. A global service has no replica count that could be 0, so this marks it as
# stopped, and a release that cannot stop such services still starts no task of it.
_STOPPED: Final = PlacementConstraint("node.id", ConstraintOp.EQUAL, "dray-stopped")


@dataclass(frozen=True, slots=True)
class Placement:
    """Where tasks may run (`deploy.placement`).

    Attributes:
        constraints: All must hold.
        spread_over: Node attributes to spread over evenly (`preferences: - spread:`), the most
            important first.
        replicas_per_node_max: Tasks of the service on one node; 0: no limit.
        platforms: "os/arch[/variant]" that will do; empty: any.
    """

    constraints: tuple[PlacementConstraint, ...] = ()
    spread_over: tuple[str, ...] = ()
    replicas_per_node_max: int = 0
    platforms: tuple[str, ...] = ()


class EndpointMode(enum.Enum):
    """What a service's DNS name resolves to: a virtual IP, or the replicas' addresses."""

    VIP = 1
    DNSRR = 2


class NetworkMode(enum.Enum):
    """Which network stack a container gets (`network_mode`)."""

    CLUSTER = 1
    """Attached to the networks of the service."""
    HOST = 2
    NONE = 3
    SERVICE = 4
    """The network stack of another service's container on the same node.

    `TaskTemplate.network_mode_target` names the service.
    """
    CONTAINER = 5
    """The network stack of a container that dray does not run; `network_mode_target` names it."""


@dataclass(frozen=True, slots=True)
class NetworkAttachment:
    """A Compose network that the service is on.

    Attributes:
        network: The key under the project's `networks:`.
        aliases: Further names of the service there.
        ipv4_address: Static address; empty: allocated.
        ipv6_address: Static address; empty: allocated.
        link_local_ips: Link-local addresses.
        mac_address: Static hardware address; empty: allocated.
        priority: Order in which networks are attached, highest first.
        gateway_priority: Which network's gateway is the default, highest wins.
        interface_name: Name of the interface in the container; empty: allocated.
        driver_opts: Options of the driver.
        use_service_name_alias: Whether the service's own name resolves there; None: it does.
    """

    network: str
    aliases: tuple[str, ...] = ()
    ipv4_address: str = ""
    ipv6_address: str = ""
    link_local_ips: tuple[str, ...] = ()
    mac_address: str = ""
    priority: int = 0
    gateway_priority: int = 0
    interface_name: str = ""
    driver_opts: StringMap = ()
    use_service_name_alias: bool | None = None


@dataclass(frozen=True, slots=True)
class Link:
    """A further name under which this service finds another one (`links`)."""

    service: str
    alias: str


class DependencyCondition(enum.Enum):
    """The condition of a `depends_on` entry."""

    STARTED = 1
    HEALTHY = 2
    COMPLETED = 3


@dataclass(frozen=True, slots=True)
class Dependency:
    """An entry of `depends_on`.

    Attributes:
        service: The other service of the project.
        condition: What must hold.
        restart: Restart this service after the other one was replaced.
        required: Whether a missing dependency is an error.
    """

    service: str
    condition: DependencyCondition = DependencyCondition.STARTED
    restart: bool = False
    required: bool = True


@dataclass(frozen=True, slots=True)
class TaskTemplate:
    """The template of a task; when it changes, running tasks are replaced.

    Attributes:
        container: The container.
        reservations: What placement sets aside.
        restart: The node's restart rule.
        networks: Compose networks, sorted by name.
        network_mode: Which network stack.
        network_mode_target: Service or container that lends its stack (SERVICE, CONTAINER).
        container_name: A name of its own (`container_name`), which also resolves; empty: none.
        expose: Ports named by `expose`, as the file says them.
        links: Further names of other services.
        force: A counter that `--force-recreate` raises: same spec, new tasks.
    """

    container: ContainerSpec
    reservations: ResourceReservations = ResourceReservations()
    restart: RestartPolicy = RestartPolicy()
    networks: tuple[NetworkAttachment, ...] = ()
    network_mode: NetworkMode = NetworkMode.CLUSTER
    network_mode_target: str = ""
    container_name: str = ""
    expose: tuple[str, ...] = ()
    links: tuple[Link, ...] = ()
    force: int = 0

    @property
    def cpu_share_millis(self) -> int:
        """The base of CPU use percentages: its reservation, its limit, or one CPU."""
        return self.reservations.cpu_millis or self.container.limits.cpu_millis or 1000

    @property
    def memory_share_bytes(self) -> int:
        """The base of memory use percentages: its reservation or limit; 0: it has neither."""
        return self.reservations.memory_bytes or self.container.limits.memory_bytes or 0

    @property
    def lenders(self) -> tuple[str, ...]:
        """Services of the project whose network, PID or IPC namespace a task shares."""
        security = self.container.security
        names = [self.network_mode_target] if self.network_mode is NetworkMode.SERVICE else []
        for mode in (security.pid_mode, security.ipc_mode):
            kind, _, name = mode.partition(":")
            names += [name] if kind == "service" else []
        return tuple(dict.fromkeys(names))


class LocalPlace(enum.Enum):
    """Where the files of a path beside the Compose file are."""

    VOLUME = 1
    """The files are in a volume on one node, which may have it at the path itself."""
    SERVER = 2
    """The files are in a read-only directory of one node, with mirrors on others."""
    COPY = 3
    """The files are in a read-only copy, on any node."""
    EMPTY = 4
    """Nowhere: it is read-only, and had no files."""
    NODE_PATH = 5
    """At that path on the node of its service."""


@dataclass(frozen=True, slots=True)
class LocalPath:
    """The place that a deployment has chosen for a path beside the Compose file.

    Attributes:
        target: Where the service mounts it.
        place: Where the path's files are.
        key: The path relative to the project's directory: "./certs".
    """

    target: str
    place: LocalPlace
    key: str = ""


@dataclass(frozen=True, slots=True)
class ServiceSpec:
    """One entry of `services:` as the cluster stores it.

    Each accepted change is a numbered service revision.

    Attributes:
        name: Name within the project.
        task: What makes a task.
        mode: The service's mode and number of tasks.
        placement: Where the service's tasks may run.
        update: How tasks are replaced by a newer revision.
        rollback: How tasks are replaced in a rollback.
        endpoint_mode: What the service's DNS name resolves to.
        ports: Ports reachable from outside.
        depends_on: Which services come first, sorted by name.
        labels: Labels of the service itself (`deploy.labels`).
        dray: What `x-dray` says.
        image_pin: What the tag of its image was resolved to; None: every node resolves it.
        local_paths: The places of the service's local paths, sorted by target; earlier releases
            stored none. They alone make no revision.
        image_content: The digest of the image's content, if the image was found on a node and not
            in a registry; otherwise empty.
    """

    name: str
    task: TaskTemplate
    mode: ServiceMode = ServiceMode()
    placement: Placement = Placement()
    update: UpdatePolicy = UpdatePolicy()
    rollback: UpdatePolicy = UpdatePolicy()
    endpoint_mode: EndpointMode = EndpointMode.VIP
    ports: tuple[PublishedPort, ...] = ()
    depends_on: tuple[Dependency, ...] = ()
    labels: StringMap = ()
    dray: ServiceExtensions = ServiceExtensions()
    image_pin: ImagePin | None = None
    local_paths: tuple[LocalPath, ...] = field(default=(), compare=False)
    image_content: str = ""

    def can_create_container(self, replicas: int) -> bool:
        """Return whether a service with so many replicas can have containers before it starts.

        Docker creates a container that shares a namespace only beside that namespace's owner. The
        nodes of data that each replica has to itself are found only when it starts.
        """
        container = self.task.container
        is_apart = container.placeholders or 0 < self.placement.replicas_per_node_max < replicas
        has_own_data = replicas > 1 and bool(container.mounts) and is_apart
        is_counted = self.mode.kind is ServiceModeKind.REPLICATED
        return is_counted and self.keeps_containers and not (self.task.lenders or has_own_data)

    @property
    def pulls_for_each_run(self) -> bool:
        """Whether the service is a scheduled job of one task whose runs pull its tag anew."""
        is_single = self.mode.replicas <= 1 and self.mode.kind not in GLOBAL_KINDS
        is_kept = self.task.container.image.pull_policy in (PullPolicy.MISSING, PullPolicy.NEVER)
        return bool(self.dray.schedule) and is_single and not is_kept

    @property
    def takes_pin(self) -> bool:
        """Whether the service asks a registry which digest its tag has."""
        is_never = self.task.container.image.pull_policy is PullPolicy.NEVER
        return not (is_never or self.pulls_for_each_run)

    @property
    def pinned_image(self) -> ImageOptions:
        """The image as nodes get it: by its digest, or by the name that they keep it under."""
        image = self.task.container.image
        if self.image_pin is None and self.image_content:
            # Whatever the file's policy, other nodes may copy it.
            kept = imported_reference(image.reference, self.image_content)
            return ImageOptions(kept, image.platform)
        if self.image_pin is None:
            return image
        reference = f"{image.reference.partition('@')[0]}@{self.image_pin.digest}"
        is_never = image.pull_policy is PullPolicy.NEVER
        policy = PullPolicy.NEVER if is_never else PullPolicy.MISSING
        return ImageOptions(reference, image.platform, policy)

    @property
    def pinned_task(self) -> TaskTemplate:
        """The task template, with `pinned_image`."""
        if self.image_pin is None and not self.image_content:
            return self.task
        return replace(self.task, container=replace(self.task.container, image=self.pinned_image))

    @property
    def replicas_most(self) -> int:
        """The highest replica count that it may reach, including autoscaling."""
        bounds = self.dray.autoscale
        if bounds is None or self.mode.is_off:
            return self.mode.replicas
        return max(self.mode.replicas, bounds.replicas_max)

    @property
    def is_scalable(self) -> bool:
        """Whether the service can be scaled by hand: it is replicated, or a scheduled job."""
        is_scheduled = self.dray.schedule not in ("", ONLY_BY_HAND)
        kind = self.mode.kind
        return kind is ServiceModeKind.REPLICATED or (
            kind is ServiceModeKind.REPLICATED_JOB and is_scheduled
        )

    @property
    def is_stoppable(self) -> bool:
        """Whether the service can be scaled to zero and back: it starts tasks or runs by itself."""
        return self.dray.schedule != ONLY_BY_HAND and self.dray.run is None

    @property
    def scale(self) -> int:
        """The number that `scaled` sets: its replicas; with a global mode 1, or 0 if stopped."""
        if self.mode.kind in GLOBAL_KINDS:
            return int(_STOPPED not in self.placement.constraints)
        return self.mode.replicas

    @property
    def is_stopped(self) -> bool:
        """Whether the service is scaled to zero, as after `dray stop`; this suspends a schedule."""
        return not self.scale and (self.is_scalable or self.is_stoppable)

    @property
    def keeps_containers(self) -> bool:
        """Whether a replica that starts again on its node does so in the container that it had."""
        default = RestartAction.REPLACE if self.dray.has_swarm_defaults else RestartAction.KEEP
        is_kept = (self.dray.on_restart or default) is RestartAction.KEEP
        return is_kept and self.mode.kind not in JOB_KINDS

    @property
    def awaits_outcome(self) -> bool:
        """Whether a task that may have started is not repeated while its outcome is unknown."""
        return self.mode.kind in JOB_KINDS or self.task.restart.is_forbidden

    def scaled(self, replicas: int) -> ServiceSpec:
        """Return it with another number of replicas; with a global mode, stopped if that is 0."""
        if self.mode.kind in GLOBAL_KINDS:
            own = tuple(rule for rule in self.placement.constraints if rule != _STOPPED)
            placement = replace(self.placement, constraints=own if replicas else (*own, _STOPPED))
            return replace(self, placement=placement)
        return replace(self, mode=replace(self.mode, replicas=replicas))

    def with_explicit_updates(self) -> ServiceSpec:
        """Return it as if its file had set `order` and `monitor`, to Swarm's defaults."""
        update, rollback = (
            replace(policy, has_default_order=False, has_default_monitor=False)
            for policy in (self.update, self.rollback)
        )
        return replace(self, update=update, rollback=rollback)

    def has_pin_of(self, other: ServiceSpec) -> bool:
        """Return whether two revisions have the same image, given the same tag.

        A revision without a content agrees with any, because an older scheduler drops that field.
        """
        if self.image_pin is not None and other.image_pin is not None:
            return self.image_pin.digest == other.image_pin.digest
        if self.image_content and other.image_content:
            return self.image_content == other.image_content
        pin = self.image_pin or other.image_pin
        unpinned = other if self.image_pin else self
        return pin is None or (pin.is_adopted and not unpinned.image_content)

    def keeps_tasks_of(self, other: ServiceSpec) -> bool:
        """Return whether tasks of another revision keep running under this one.

        They do if new ones would be the same. A changed restart policy applies to them at once.
        Only tasks that were started as singletons run under leases.
        """
        if self.dray.singleton != other.dray.singleton or not self.has_pin_of(other):
            return False
        if self.ports != other.ports and _ports_without_takeover_flag(
            self.ports
        ) != _ports_without_takeover_flag(other.ports):
            return False
        if self.task == other.task:
            return True
        rule = self.task.restart
        return other.task.restart != rule and replace(other.task, restart=rule) == self.task


def _ports_without_takeover_flag(ports: tuple[PublishedPort, ...]) -> tuple[PublishedPort, ...]:
    """Return ports without `takes_over`, which does not affect tasks."""
    return tuple(replace(port, takes_over=False) for port in ports)
