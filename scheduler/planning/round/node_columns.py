"""Keeps placement's `PlacementView` up to date from round to round.

A node's row is recomputed only when its record, its Hello, its schedulability or its assignment has
changed. Snapshots share unchanged objects, so that check is mostly an identity comparison.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from dray.model import (
    Assignment,
    MountKind,
    NodeCapacity,
    NodeInfo,
    NodeRecord,
    Platform,
    ServiceKey,
    ServiceRevision,
    ServiceSpec,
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
from dray.scheduler.planning.reconcile import ActionReason, CreateTask, MoveTask, ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import (
    is_node_schedulable,
    not_ready_reason,
)
from dray.scheduler.planning.round.set_peers import add_set_peers
from dray.scheduler.store.core.snapshot import Snapshot

_UNKNOWN_CAPACITY: Final = NodeCapacity(0, 0)  # of a node that has not connected in this term
_GroupKey: TypeAlias = tuple[
    ServiceKey, ServiceRevision, NodeId | None, ColocationGroup | None, frozenset[NodeId] | None
]
_PINNING_MOUNT_KINDS: Final = frozenset({MountKind.VOLUME, MountKind.BIND, MountKind.CLUSTER})


@dataclass(frozen=True, slots=True)
class _RowInputs:
    """The values that a node's row was computed from."""

    record: NodeRecord
    info: NodeInfo | None
    is_schedulable: bool
    not_ready_reason: str
    assignment: Assignment | None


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
        self._last_view: PlacementView | None = None  # made when it is needed: it takes numpy

    def current_view(self, snapshot: Snapshot, observed: ObservedState) -> PlacementView:
        """Return the columns for a snapshot and what was observed.

        Args:
            observed: The reports of nodes; an unknown node gets no new tasks.
        """
        fresh: dict[NodeId, _RowInputs] = {}
        for node_id, record in snapshot.nodes.items():
            node = observed.nodes.get(node_id)
            is_schedulable = is_node_schedulable(snapshot, observed, node_id)
            inputs = _RowInputs(
                record,
                None if node is None else node.info,
                is_schedulable,
                "" if is_schedulable else not_ready_reason(snapshot, observed, node_id),
                snapshot.assignments.get(node_id),
            )
            if not _are_inputs_unchanged(self._inputs_by_node.get(node_id), inputs):
                fresh[node_id] = inputs
        removed = [node_id for node_id in self._inputs_by_node if node_id not in snapshot.nodes]
        if self._last_view is None:
            self._last_view = build_placement_view([], self._rules)
        if fresh or removed:
            self._last_view = self._update_view(self._last_view, snapshot, fresh, removed)
            self._inputs_by_node.update(fresh)
            for node_id in removed:
                del self._inputs_by_node[node_id]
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
        return _build_placement_node(snapshot, replace(inputs, assignment=assignment))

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
        view = call_catching_errors(
            lambda: update_placement_view(
                last,
                [_build_placement_node(snapshot, inputs) for inputs in fresh.values()],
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
                [_build_placement_node(snapshot, inputs)], self._rules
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
    snapshot: Snapshot, actions: Iterable[CreateTask | MoveTask]
) -> list[TaskGroup]:
    """Return the new tasks of a plan as groups for placement, equal ones together.

    Args:
        snapshot: The store, with the revisions that the actions name.
        actions: The actions that need a node. One whose revision is no longer kept is left out: its
            service has changed, and the next round handles that.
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
    for (service, revision, pinned_to, colocation, among), members in alike.items():
        record = snapshot.service_revision(service, revision)
        if record is None:
            continue
        project = snapshot.projects.get(service.project)
        group = TaskGroup(
            service,
            record.spec,
            tuple(member.slot for member in members),
            max(record.spec.mode.replicas, len(members)),
            pinned_to,
            colocation_group=colocation,
            allowed_nodes=among,
        )
        if project is not None:
            # An optional rebalancing move may not fit, and must not block the gang.
            is_needed = members[0].reason is not ActionReason.REBALANCED
            group = _with_project_settings(group, project.spec.gang and is_needed, snapshot)
        groups.append(group)
    return add_set_peers(snapshot, groups)


def _with_project_settings(group: TaskGroup, is_gang: bool, snapshot: Snapshot) -> TaskGroup:
    """Return a group with the settings of its project."""
    project = snapshot.projects[group.service.project]
    return TaskGroup(
        group.service,
        group.spec,
        group.slots,
        group.replicas_wanted,
        group.pinned_to,
        project.spec.policy,
        group.service.project if is_gang else "",
        colocation_group=group.colocation_group,
        allowed_nodes=group.allowed_nodes,
    )


def _are_inputs_unchanged(before: _RowInputs | None, now: _RowInputs) -> bool:
    """Return whether a row is still valid."""
    return (
        before is not None
        and before.assignment is now.assignment
        and before.is_schedulable is now.is_schedulable
        and before.not_ready_reason == now.not_ready_reason
        and (before.record is now.record or before.record == now.record)
        and (before.info is now.info or before.info == now.info)
    )


def _build_placement_node(snapshot: Snapshot, inputs: _RowInputs) -> PlacementNode:
    info = inputs.info
    return PlacementNode(
        inputs.record.node_id,
        inputs.record.name,
        _UNKNOWN_CAPACITY if info is None else info.capacity,
        inputs.is_schedulable,
        inputs.record.labels,
        inputs.record.taints,
        Platform() if info is None else info.platform,
        tuple(_running_tasks(snapshot, inputs.assignment)),
        inputs.record.is_manager,
        "" if info is None else info.advertise_address,
        () if info is None else info.engine_labels,
        supports_placeholders=info is None or info.knows_placeholders,
        supports_singletons=info is None or info.guards_singletons,
        supports_attach=info is None or info.knows_attach,
        availability=inputs.record.availability,
        not_ready_reason=inputs.not_ready_reason,
    )


def _running_tasks(snapshot: Snapshot, assignment: Assignment | None) -> Sequence[RunningTasks]:
    """Return the tasks assigned to a node, grouped by revision."""
    totals: Counter[tuple[ServiceKey, ServiceRevision]] = Counter()
    ending: Counter[tuple[ServiceKey, ServiceRevision]] = Counter()
    devices: dict[tuple[ServiceKey, ServiceRevision], list[tuple[str, ...]]] = {}
    for task in () if assignment is None else assignment.tasks:
        kind = (task.slot.service_key, task.service_revision)
        totals[kind] += 1
        ending[kind] += task.stop
        if task.gpu_ids:
            devices.setdefault(kind, []).append(task.gpu_ids)
    shares: list[RunningTasks] = []
    for (service, revision), count in totals.items():
        record = snapshot.service_revision(service, revision)
        assert record is not None, f"revision {revision} of {service} is assigned and not kept"
        spec = record.spec
        shares.append(
            RunningTasks(
                service,
                count,
                spec.task.reservations,
                spec,
                tuple(devices.get((service, revision), ())),
                is_pinned_by_volume=_has_pinning_mount(spec),
                stopping_count=ending[(service, revision)],
            )
        )
    return shares


def _has_pinning_mount(spec: ServiceSpec) -> bool:
    mounts = spec.task.container.mounts
    return any(mount.kind in _PINNING_MOUNT_KINDS and mount.source for mount in mounts)
