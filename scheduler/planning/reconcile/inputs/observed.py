"""Defines the observed state: this term's node reports. Anything absent is *unknown*."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from dray.cluster.node_messages import (
    ContainerConflict,
    DamagedObject,
    KeptVolumeReport,
    LoadedRoutes,
    NodeVolume,
    ReplacedContainer,
    TaskLayer,
)
from dray.cluster.port_reports import ServicePorts
from dray.model import (
    AttemptReport,
    AttemptState,
    Fault,
    Health,
    NetworkMount,
    NodeCondition,
    NodeInfo,
    NodePaths,
    NodeUsage,
    RequestCounts,
    ServiceKey,
    ServiceRevision,
    SlotKey,
    StringMap,
    TaskUsage,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile.node_checks import NodeCheck, NodeNeed
from dray.scheduler.planning.wall_clock import UNSET_CLOCK, ObservedAttempt, WallClock
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.views import EntryReport, FloatingReport, HostPathReport, SecondServer

_CONNECTED_CONDITIONS = frozenset({NodeCondition.READY, NodeCondition.ISOLATED})


@dataclass(frozen=True, slots=True)
class NodeObservation:
    """A node's condition, and what it reported about itself.

    Attributes:
        condition: By the table in docs/concepts/architecture.md.
        condition_since_unix_s: When it entered the condition.
        info: From its last Hello; None: it has not connected in this term.
        usage: Its last reported usage, or None.
        is_leaving: It leaves permanently, and waits for its tasks to move.
        has_reported_all_attempts: It has reported all its attempts in its current incarnation.
        volumes: Names of its Docker volumes that belong to projects.
        volume_keys: (project, key in the file) of those that dray created, by name.
        has_reported_all_volumes: It has reported all of them in this term.
        unreadable_report_error: Why one of its reports cannot be read, which blocks new tasks;
            empty: all can.
        assignment_rejection: Why it refused its last assignment; empty: it accepted it.
        version_gap: Why the leader refuses its release, and what to do; empty: it does not.
        singleton_lease_expiry_unix_s: When its singleton leases expire; 0: it is reachable.
        has_singleton_lease_expired: Its singleton leases have expired, so no singleton runs there.
        is_catching_up: It has reconnected, and has not reported its tasks again yet.
        engine_unresponsive_since_unix_s: Since when its Docker Engine has not responded; 0: it
            responds.
        anonymous_volumes: The slots that have anonymous volumes on it, with the time of their last
            use in Unix seconds; 0: no container with them has started yet.
        paths: How it reaches the other nodes; None: it has no mesh address.
        cut_off_zone: The zone that it was lost together with; empty: it was not.
        anonymous_data: The slots and container paths of its anonymous volumes that may have data.
        anonymous_databases: Those of them in which it has seen the files of a database.
        latest_anonymous_volumes: The anonymous volume that each slot has used last, by path.
        unused_volumes: The anonymous ones of `volumes` that their slots now run without.
        local_plugin_volumes: Those of `volumes` whose driver is a plugin without global scope.
        host_paths: The server's directories and files that are, or were, the data of volumes.
        second_servers: Its tasks that run beside another server on their database.
        is_host_up: While its daemon is gone: whether its kernel responds to a peer, so that its
            containers may run. None: no peer has probed it.
        host_silent_since_unix_s: Since when that kernel has not responded; 0: it does, or unknown.
        kept_volumes: The volumes that it protects from pruning; None: it has not reported them.
        routes: The routes that its proxy has loaded or rejected; None: it does not report them.
        ingress_error: Why its proxy rejects newer routes; empty: it rejects none.
        service_ports: The ports in its table; None: it does not report them.
        busy_ports: Ports that a service wants, and another program keeps holding.
        default_port_address: The address of its ports that name none; empty: all.
        entry: Its state as an entry node; None: it has not reported it.
        floating: Its floating addresses; None: it has not reported them.
        layers: Its tasks whose containers hold a database, or cannot be inspected.
        unreadable_volumes: Those of `volumes` whose files its storage pool cannot provide.
        adopted_volumes: Those of `volumes` that are adopted, and whether each has Compose's label.
        database_volumes: Those of `volumes` in which it has seen the files of a database.
        has_reported_layers: It has inspected its containers since it connected.
    """

    condition: NodeCondition
    condition_since_unix_s: PlannerTime
    info: NodeInfo | None = None
    usage: NodeUsage | None = None
    faults: tuple[Fault, ...] = ()
    is_leaving: bool = False
    has_reported_all_attempts: bool = False
    volumes: frozenset[str] = frozenset()
    volume_keys: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    has_reported_all_volumes: bool = False
    unreadable_report_error: str = ""
    assignment_rejection: str = ""
    version_gap: str = ""
    singleton_lease_expiry_unix_s: PlannerTime = NO_TIME
    has_singleton_lease_expired: bool = False
    is_catching_up: bool = False
    engine_unresponsive_since_unix_s: PlannerTime = NO_TIME
    anonymous_volumes: Mapping[SlotKey, float] = field(default_factory=dict)
    paths: NodePaths | None = None
    cut_off_zone: str = ""
    anonymous_data: frozenset[tuple[SlotKey, str]] = frozenset()
    is_host_up: bool | None = None
    host_silent_since_unix_s: PlannerTime = NO_TIME
    kept_volumes: KeptVolumeReport | None = None
    routes: Mapping[ServiceKey, LoadedRoutes] | None = None
    ingress_error: str = ""
    service_ports: Mapping[ServiceKey, ServicePorts] | None = None
    busy_ports: tuple[str, ...] = ()
    anonymous_databases: frozenset[tuple[SlotKey, str]] = frozenset()
    second_servers: tuple[SecondServer, ...] = ()
    layers: Mapping[TaskId, TaskLayer] = field(default_factory=dict)
    host_paths: tuple[HostPathReport, ...] = ()
    unreadable_volumes: frozenset[str] = frozenset()
    adopted_volumes: Mapping[str, bool] = field(default_factory=dict)
    database_volumes: frozenset[str] = frozenset()
    has_reported_layers: bool = False
    default_port_address: str = ""
    latest_anonymous_volumes: Mapping[SlotKey, Mapping[str, NodeVolume]] = field(
        default_factory=dict
    )
    unused_volumes: frozenset[str] = frozenset()
    local_plugin_volumes: frozenset[str] = frozenset()
    entry: EntryReport | None = None
    floating: FloatingReport | None = None
    damaged_objects: tuple[DamagedObject, ...] = ()
    conflicts: tuple[ContainerConflict, ...] = ()
    replaced_containers: tuple[ReplacedContainer, ...] = ()
    uncovered_programs: StringMap = ()
    started_kept_tasks: tuple[TaskId, ...] = ()

    @property
    def is_shutting_down(self) -> bool:
        """Whether it is still connected, and hands its volumes over because its host shuts down."""
        is_ready = self.condition is NodeCondition.READY
        return self.info is not None and self.info.is_shutting_down and is_ready


@dataclass(frozen=True, slots=True)
class ObservedState:
    """The reports of all nodes.

    Attributes:
        nodes: Nodes by id. An absent node is unknown: nothing follows from its silence.
        attempts: The newest attempt of each task. An absent task is unknown: neither running nor
            ended.
        request_counts: What the cluster's proxies have answered, by service and revision. The
            counts may fall when another scheduler leads or a machine restarts.
        usage: The last measurements of each task. A change of them starts no round.
        node_checks: What nodes have responded to needs. None, in a preview: none is waited for.
        wall_clock: Converts the times of these reports, which are in planner time, to dates.
    """

    nodes: Mapping[NodeId, NodeObservation] = field(default_factory=dict)
    attempts: Mapping[TaskId, ObservedAttempt] = field(default_factory=dict)
    request_counts: Mapping[ServiceKey, Mapping[ServiceRevision, RequestCounts]] = field(
        default_factory=dict
    )
    usage: Mapping[TaskId, TaskUsage] = field(default_factory=dict)
    node_checks: Mapping[NodeNeed, NodeCheck] | None = None
    wall_clock: WallClock = UNSET_CLOCK

    def is_task_broken(self, task_id: TaskId) -> bool:
        """Return whether a task's last report says that it does not serve; False if unknown."""
        attempt = self.attempts.get(task_id)
        return attempt is not None and not is_attempt_ready(attempt)

    def is_task_serving(self, node_id: NodeId, task_id: TaskId) -> bool:
        """Return whether a task was reported as running and healthy, on a node that is up."""
        attempt, node = self.attempts.get(task_id), self.nodes.get(node_id)
        if attempt is None:
            return False
        if node is not None and (
            node.condition not in _CONNECTED_CONDITIONS or node.is_catching_up
        ):
            return False
        return is_attempt_ready(attempt)


def is_attempt_ready(attempt: AttemptReport) -> bool:
    """Return whether a container runs, and has passed its health check if it has one."""
    return attempt.state is AttemptState.RUNNING and attempt.health in (Health.NONE, Health.HEALTHY)


@dataclass(frozen=True, slots=True)
class ConditionChange:
    """A change of a node's condition.

    Attributes:
        before: Its previous condition; the same as `after` if it has not returned with its zone.
        after: Its new condition.
        zone: The zone whose outage or return this is part of; empty: it concerns the node alone.
        is_first_of_zone: With this change the zone is cut off, or is back.
    """

    node_id: NodeId
    before: NodeCondition
    after: NodeCondition
    zone: str = ""
    is_first_of_zone: bool = False


class NetworkFileSystems:
    """The network file systems of all nodes, at the time of one plan."""

    def __init__(self, observed: ObservedState) -> None:
        """Keep the reports; they are indexed at the first lookup."""
        self._observed = observed
        self._nodes_by_mounts: dict[tuple[NetworkMount, ...], list[NodeId]] | None = None
        self._exports_by_path: dict[str, Mapping[str, frozenset[NodeId]]] = {}

    def export_at_node_path(self, node_id: NodeId, path: str) -> str | None:
        """Return the export at a node's path; empty if the path is local, None if unknown."""
        node = self._observed.nodes.get(node_id)
        if node is None or node.info is None:
            return None
        return export_at(node.info.capacity.mounts, path)

    def nodes_by_export(self, path: str) -> Mapping[str, frozenset[NodeId]]:
        """Return the nodes that have a network file system at a path, by export."""
        if self._nodes_by_mounts is None:
            self._nodes_by_mounts = {}
            for node_id, node in self._observed.nodes.items():
                if node.info is not None and node.info.capacity.mounts:
                    self._nodes_by_mounts.setdefault(node.info.capacity.mounts, []).append(node_id)
        by_export = self._exports_by_path.get(path)
        if by_export is None:
            by_place: dict[str, set[NodeId]] = {}
            for mounts, node_ids in self._nodes_by_mounts.items():
                if export := export_at(mounts, path):
                    by_place.setdefault(export, set()).update(node_ids)
            by_export = {place: frozenset(node_ids) for place, node_ids in by_place.items()}
            self._exports_by_path[path] = by_export
        return by_export


def export_at(mounts: Iterable[NetworkMount], path: str) -> str:
    """Return the export at a path, such as "nfs4 files:/srv/shop"; empty if there is none."""
    parts = path.rstrip("/").split("/")
    if not {"", ".", ".."}.isdisjoint(parts[1:]):
        return ""  # the path may resolve outside the mount
    path = "/".join(parts)
    containing = [
        candidate for candidate in mounts if f"{path}/".startswith(f"{candidate.path.rstrip('/')}/")
    ]
    if not containing:
        return ""
    mount = max(containing, key=lambda candidate: len(candidate.path))
    return mount.export and mount.export + path[len(mount.path.rstrip("/")) :]
