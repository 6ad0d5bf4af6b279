"""Keeps placement's `PlacementView` up to date from round to round.

A node's row is recomputed only when its record, its Hello, its schedulability, its assignment, its
other programs' usage or the history of one of its services has changed. Snapshots share unchanged
objects, so that check is mostly an identity comparison.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Final, NamedTuple, TypeAlias

from dray.model import (
    Assignment,
    MountKind,
    NodeCapacity,
    NodeInfo,
    NodeRecord,
    PackingPolicy,
    Platform,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    TaskAssignment,
    UpdateOrder,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.catch import call_catching_errors
from dray.scheduler.planning.placement import (
    ColocationGroup,
    PlacementNode,
    PlacementRules,
    PlacementView,
    RunningTasks,
    TaskGroup,
    build_placement_view,
    update_placement_view,
)
from dray.scheduler.planning.placement.needs import find_need
from dray.scheduler.planning.placement.node import NO_HOST_LOAD, HostLoad
from dray.scheduler.planning.reconcile import (
    ActionReason,
    CreateTask,
    MoveTask,
    NodeObservation,
    ObservedState,
)
from dray.scheduler.planning.reconcile.actions import UPDATE_REASONS
from dray.scheduler.planning.reconcile.data.protection import with_default_copies
from dray.scheduler.planning.reconcile.data.users import list_data_mounts
from dray.scheduler.planning.reconcile.inputs.planning_context import (
    is_node_schedulable,
    not_ready_reason,
)
from dray.scheduler.planning.round.project_ties import ProjectTies
from dray.scheduler.planning.round.set_peers import add_set_peers
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys
from dray.scheduler.store.core.usage_records import UsageRecord

_UNKNOWN_CAPACITY: Final = NodeCapacity(0, 0)  # of a node that has not connected in this term
_GroupKey: TypeAlias = tuple[
    ServiceKey, ServiceRevision, NodeId | None, ColocationGroup | None, frozenset[NodeId] | None
]
_KnownTasks: TypeAlias = dict[Hashable, RunningTasks]
_TIME_ZONE_FILES: Final = frozenset({"/etc/localtime", "/etc/timezone"})
_PINNING_MOUNT_KINDS: Final = frozenset({MountKind.VOLUME, MountKind.BIND, MountKind.CLUSTER})


class _RowInputs(NamedTuple):
    """The values that a node's row was computed from."""

    record: NodeRecord
    info: NodeInfo | None
    is_schedulable: bool
    not_ready_reason: str
    assignment: Assignment | None
    host_load: HostLoad


class ClusterViewBuilder:
    """The nodes as placement sees them. For one term, and one thread.

    Attributes:
        errors_by_node: Nodes that cannot be used, since their data causes errors.
    """

    def __init__(self, rules: PlacementRules | None = None) -> None:
        """Start without nodes.

        Args:
            rules: The operator's rules, or None.
        """
        self.errors_by_node: dict[NodeId, Exception] = {}
        self._inputs_by_node: dict[NodeId, _RowInputs] = {}
        self._rules = rules
        self._usage: Mapping[ServiceKey, UsageRecord] = {}
        self._last_view: PlacementView | None = None  # made when it is needed: it takes numpy

    def current_view(self, snapshot: Snapshot, observed: ObservedState) -> PlacementView:
        """Return the columns for a snapshot and what was observed.

        Args:
            observed: The reports of nodes; an unknown node gets no new tasks.
        """
        fresh: dict[NodeId, _RowInputs] = {}
        counts = self._last_view.replica_counts if self._last_view else {}
        remeasured = {
            node_id
            for key in differing_keys(self._usage, snapshot.usage)
            for node_id in counts.get(key, ())
        }
        for node_id, record in snapshot.nodes.items():
            node, assignment = observed.nodes.get(node_id), snapshot.assignments.get(node_id)
            is_schedulable = is_node_schedulable(snapshot, observed, node_id)
            inputs = (
                record,
                None if node is None else node.info,
                is_schedulable,
                "" if is_schedulable else not_ready_reason(snapshot, observed, node_id),
                assignment,
                _read_host_load(node),
            )
            before = self._inputs_by_node.get(node_id)
            if (
                before is None
                or before.assignment is not assignment
                or before != inputs
                or node_id in remeasured
            ):
                fresh[node_id] = _RowInputs(*inputs)
        removed = [node_id for node_id in self._inputs_by_node if node_id not in snapshot.nodes]
        if self._last_view is None:
            self._last_view = build_placement_view([], self._rules)
        if fresh or removed:
            self._last_view = self._update_view(self._last_view, snapshot, fresh, removed)
            self._inputs_by_node.update(fresh)
            for node_id in removed:
                del self._inputs_by_node[node_id]
        self._usage = snapshot.usage
        return self._last_view

    def node_without_tasks(
        self, snapshot: Snapshot, node_id: NodeId, task_ids: Container[TaskId]
    ) -> PlacementNode | None:
        """Return a node without some of its tasks; None: it is unknown."""
        inputs = self._inputs_by_node.get(node_id)
        if inputs is None or inputs.assignment is None or node_id in self.errors_by_node:
            return None
        tasks = tuple(task for task in inputs.assignment.tasks if task.task_id not in task_ids)
        assignment = replace(inputs.assignment, tasks=tasks)
        return _build_placement_node(snapshot, inputs._replace(assignment=assignment), {})

    def _update_view(
        self,
        last: PlacementView,
        snapshot: Snapshot,
        fresh: Mapping[NodeId, _RowInputs],
        removed: list[NodeId],
    ) -> PlacementView:
        """Return the last columns with some nodes changed.

        A node whose data causes errors gets no new tasks, and is added to `errors_by_node`.
        """
        for node_id in (*fresh, *removed):
            self.errors_by_node.pop(node_id, None)
        known: _KnownTasks = {}
        view = call_catching_errors(
            lambda: update_placement_view(
                last,
                [_build_placement_node(snapshot, inputs, known) for inputs in fresh.values()],
                removed,
            )
        )
        if not isinstance(view, Exception):
            return view
        return update_placement_view(
            last,
            [self._placement_node_or_placeholder(snapshot, inputs) for inputs in fresh.values()],
            removed,
        )

    def _placement_node_or_placeholder(
        self, snapshot: Snapshot, inputs: _RowInputs
    ) -> PlacementNode:
        """Return a node, or a placeholder without capacity if its data causes errors."""
        record = inputs.record
        alone = call_catching_errors(
            lambda: build_placement_view(
                [_build_placement_node(snapshot, inputs, {})], self._rules
            ).nodes[0]
        )
        if not isinstance(alone, Exception):
            return alone
        self.errors_by_node[record.node_id] = alone
        return PlacementNode(
            record.node_id,
            record.name,
            _UNKNOWN_CAPACITY,
            is_schedulable=False,
            not_ready_reason="its reported data is invalid",
        )


def build_task_groups(
    snapshot: Snapshot, actions: Iterable[CreateTask | MoveTask], ties: ProjectTies | None = None
) -> list[TaskGroup]:
    """Return the new tasks of a plan as groups for placement, equal ones together.

    Args:
        snapshot: The store, with the revisions that the actions name.
        actions: The actions that need a node. One whose revision is no longer kept is left out: its
            service has changed, and the next round handles that.
        ties: Keeps projects together; without it, only the nodes that fit are meaningful.
    """
    alike: dict[_GroupKey, list[CreateTask | MoveTask]] = {}
    for action in actions:
        key = (
            action.slot.service_key,
            action.service_revision,
            action.pinned_to,
            action.household,
            action.among,
        )
        alike.setdefault(key, []).append(action)
    groups: list[TaskGroup] = []
    find_data_nodes = cache(partial(_find_data_nodes, snapshot))
    sum_colocation_bytes = cache(partial(_sum_memory_bytes, snapshot))
    for (service, revision, pinned_to, colocation, among), members in alike.items():
        record = snapshot.service_revision(service, revision)
        if record is None:
            continue
        project = snapshot.projects.get(service.project)
        # An optional rebalancing move may not fit, and must not block the gang.
        is_gang = project and project.spec.gang and members[0].reason is not ActionReason.REBALANCED
        has_new_data = members[0].pins and not _is_replicated(snapshot, record)
        group = TaskGroup(
            service,
            record.spec,
            tuple(member.slot for member in members),
            max(record.spec.mode.replicas, len(members)),
            pinned_to,
            project.spec.policy if project else PackingPolicy.INHERIT,
            service.project if is_gang else "",
            colocation_group=colocation,
            allowed_nodes=among,
            need=find_need(snapshot, service, record.spec),
            colocation_bytes=sum_colocation_bytes(colocation) if colocation else 0,
            stopped_on=tuple(
                member.old_node_id
                for member in members
                if isinstance(member, MoveTask) and member.order is UpdateOrder.STOP_FIRST
            ),
            data_nodes=find_data_nodes() if has_new_data else None,
            project_tie=ties.find(members[0]) if ties else None,
            updated_on=_find_updated_node(members[0]),
        )
        groups.append(group)
    return add_set_peers(snapshot, groups)


def _find_updated_node(action: CreateTask | MoveTask) -> NodeId | None:
    if not isinstance(action, MoveTask):
        return None
    is_update = action.reason in UPDATE_REASONS or action.reason is ActionReason.CANARY_STARTED
    return action.old_node_id if is_update else None


def _sum_memory_bytes(snapshot: Snapshot, colocation: ColocationGroup) -> int:
    return sum(n * find_need(snapshot, key, spec).memory_bytes for key, spec, n in colocation.tasks)


def _is_replicated(snapshot: Snapshot, record: ServiceRecord) -> bool:
    mounts = [mount for mount in list_data_mounts(snapshot, record) if mount.is_written]
    return bool(mounts) and all(
        mount.volume and with_default_copies(snapshot, record.project, mount.volume).copies > 1
        for mount in mounts
    )


def _find_data_nodes(snapshot: Snapshot) -> dict[str, set[NodeId]]:
    """Return the nodes with unreplicated local data, by project."""
    nodes: dict[str, set[NodeId]] = {}
    for pin in snapshot.volume_pins.values():
        if pin.project in snapshot.projects and not (
            pin.export or pin.is_removed or pin.replication
        ):
            nodes.setdefault(pin.project, set()).add(pin.node_id)
    return nodes


def _read_host_load(node: NodeObservation | None) -> HostLoad:
    """Return what a node reports of its other programs; an impossible amount counts as none."""
    if node is None or node.info is None or node.usage is None:
        return NO_HOST_LOAD
    usage, capacity = node.usage, node.info.capacity
    cpu_millis, memory_bytes = usage.other_cpu_millis, usage.other_memory_bytes
    if not (cpu_millis or memory_bytes or usage.memory_fault):
        return NO_HOST_LOAD
    return HostLoad(
        max(0, min(cpu_millis, capacity.cpu_millis // 2)),  # the kernel shares a busy CPU
        memory_bytes if 0 <= memory_bytes <= capacity.memory_bytes else 0,
        bool(usage.memory_fault),
    )


def _build_placement_node(
    snapshot: Snapshot, inputs: _RowInputs, known: _KnownTasks
) -> PlacementNode:
    info = inputs.info
    return PlacementNode(
        inputs.record.node_id,
        inputs.record.name,
        _UNKNOWN_CAPACITY if info is None else info.capacity,
        inputs.is_schedulable,
        inputs.record.labels,
        inputs.record.taints,
        Platform() if info is None else info.platform,
        tuple(_running_tasks(snapshot, inputs.assignment, known)),
        inputs.record.is_manager,
        "" if info is None else info.advertise_address,
        () if info is None else info.engine_labels,
        availability=inputs.record.availability,
        not_ready_reason=inputs.not_ready_reason,
        host_load=inputs.host_load,
    )


def _running_tasks(
    snapshot: Snapshot, assignment: Assignment | None, known: _KnownTasks
) -> Sequence[RunningTasks]:
    """Return the tasks assigned to a node, grouped by revision; nodes share equal entries."""
    by_revision: dict[tuple[str, str, ServiceRevision], list[TaskAssignment]] = {}
    for task in () if assignment is None else assignment.tasks:
        kind = (task.slot.project, task.slot.service, task.service_revision)
        by_revision.setdefault(kind, []).append(task)
    shares: list[RunningTasks] = []
    for kind, tasks in by_revision.items():
        stopping_count = sum([task.stop for task in tasks])
        gpu_ids = tuple([task.gpu_ids for task in tasks if task.gpu_ids])
        key = (kind, len(tasks), stopping_count, gpu_ids)
        if key not in known:
            service, revision = ServiceKey(*kind[:2]), kind[2]
            record = snapshot.service_revision(service, revision)
            assert record is not None, f"revision {revision} of {service} is assigned and not kept"
            known[key] = RunningTasks(
                service,
                len(tasks),
                record.spec.task.reservations,
                record.spec,
                gpu_ids,
                is_pinned_by_volume=_has_pinning_mount(record.spec),
                stopping_count=stopping_count,
                estimated_need=find_need(snapshot, service, record.spec),
            )
        shares.append(known[key])
    return shares


def _has_pinning_mount(spec: ServiceSpec) -> bool:
    return any(
        mount.kind in _PINNING_MOUNT_KINDS and mount.source and mount.source not in _TIME_ZONE_FILES
        for mount in spec.task.container.mounts
    )
