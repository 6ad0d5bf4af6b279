"""Tracks which projects a round must plan: those that have changed since the last one.

A project is planned as a whole, since its services depend on each other and share volumes. It is
dirty when its stored state changes, when one of its tasks is added, removed or reported on, when a
node that runs part of it changes, and when it has pending tasks and a change may have freed
capacity. Projects with a global service are dirty whenever a node changes. While nodes
reconnect to a new leader, their routine reports are planned together (`reconnection`).

Snapshots and reports share unchanged objects, so finding changes costs time proportional to them,
plus one comparison per node. All projects are also planned periodically, so a missed change only
causes a delay.

A round covers projects with at most `ROUND_TASKS_MAX` tasks in total (or one project), so that a
large deployment does not hold up other changes for long. Projects on changed nodes go first, then
changed projects in order, then the rest during a full sweep.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from itertools import chain
from typing import Final, TypeAlias

from dray.model import (
    GLOBAL_KINDS,
    FaultKind,
    NodeCondition,
    NodeInfo,
    NodeRecord,
    SlotKey,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile import ObservedState, PlanScope, TaskIndex
from dray.scheduler.planning.reconcile.inputs.observed import is_attempt_ready
from dray.scheduler.planning.reconcile.inputs.planning_context import (
    list_blocking_faults,
    moving_slots,
)
from dray.scheduler.planning.reconcile.node_checks import NodeCheck, NodeNeed
from dray.scheduler.planning.round.reconnection import ReconnectionHold
from dray.scheduler.planning.round.withdrawals import list_visited_nodes
from dray.scheduler.planning.wall_clock import UNSET_CLOCK, ObservedAttempt
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys
from dray.utils.sharded_map import changed_keys

ROUND_TASKS_MAX: Final = 20_000  # takes about a second to plan, commit and send
_NodeFingerprint: TypeAlias = tuple[
    NodeRecord,
    NodeCondition | None,
    NodeInfo | None,
    frozenset[tuple[TaskId, bool]],
    bool,
    bool,
    frozenset[str],
    frozenset[FaultKind],
    bool,
    bool,
    bool,
    bool,
    tuple[frozenset[object], ...],
]
_NO_REPORTS: Mapping[TaskId, ObservedAttempt] = {}


class DirtyProjects:
    """The projects that have changed since the last round. For one term, and one thread."""

    def __init__(self, tasks_max: int = ROUND_TASKS_MAX) -> None:
        """Start with all projects dirty.

        Args:
            tasks_max: Limit of the tasks that a round covers, unless one project has more.
        """
        self._round_tasks_max = tasks_max
        self._task_index = TaskIndex()
        self._last_snapshot: Snapshot | None = None
        self._node_fingerprints: dict[NodeId, _NodeFingerprint] = {}
        self._last_attempts: Mapping[TaskId, ObservedAttempt] = _NO_REPORTS
        # Projects that have to be planned; each dictionary is a queue without repetitions.
        self._urgent_projects: dict[str, None] = {}
        self._changed_projects: dict[str, None] = {}
        self._full_pass_projects: dict[str, None] = {}
        self._projects_with_pending_tasks: set[str] = set()
        self._projects_with_wakeup: set[str] = set()
        self._last_node_checks: Mapping[NodeNeed, NodeCheck] = {}
        self._wall_clock = UNSET_CLOCK
        self.hold: ReconnectionHold | None = None  # from the first round on

    @property
    def has_queued_projects(self) -> bool:
        """Whether projects are left that did not fit into the last round."""
        return bool(self._urgent_projects or self._changed_projects or self._full_pass_projects)

    @property
    def is_full_pass_in_progress(self) -> bool:
        """Whether planning all projects is not finished yet."""
        return bool(self._full_pass_projects)

    def copy_task_index(self) -> TaskIndex:
        """Return the assigned tasks that the last round was planned from, for other threads."""
        return self._task_index.copy()

    def slot_of(self, task_id: TaskId) -> SlotKey | None:
        """Return the slot of an assigned task; None if it is not assigned."""
        return self._task_index.slot_of(task_id)

    def next_round_scope(
        self,
        snapshot: Snapshot,
        observed: ObservedState,
        *,
        is_full: bool,
        is_time: bool,
        now_s: float = 0.0,
    ) -> PlanScope:
        """Return the scope of the next round.

        Args:
            is_full: All projects are due, in this round and the following ones.
            is_time: The time that a plan has named has come.
            now_s: The monotonic clock.
        """
        touched = self._task_index.update(snapshot)
        before, self._last_snapshot = self._last_snapshot, snapshot
        hold = self.hold = self.hold or ReconnectionHold(snapshot, self._task_index.task_count)
        nodes = self._changed_nodes(snapshot, observed)
        _enqueue(self._changed_projects, self._projects_with_kept_news(snapshot, observed, nodes))
        confirmed, reported = self._projects_with_new_reports(observed)
        routine = hold.take_routine_nodes(nodes, snapshot, observed)
        for node_id in nodes:
            projects = self._task_index.projects_on(node_id)
            if (node := observed.nodes.get(node_id)) and node.anonymous_data:
                projects = {*projects, *(slot.project for slot, _ in node.anonymous_data)}
            if node_id in routine:
                confirmed |= projects
            else:
                _enqueue(self._urgent_projects, projects)
        _enqueue(self._changed_projects, {key.project for key in touched})
        if before is not None:
            edited = _projects_changed_in_store(before, snapshot)
            hold.record_edits(edited)
            _enqueue(self._changed_projects, edited)
            for node_id in _list_released_nodes(before, snapshot):
                _enqueue(self._changed_projects, self._task_index.projects_on(node_id))
        if nodes:
            everywhere = confirmed if len(routine) == len(nodes) else reported
            everywhere |= _projects_with_global_services(snapshot)
        _enqueue(self._changed_projects, reported | hold.select_due(confirmed, now_s))
        checks, self._last_node_checks = self._last_node_checks, observed.node_checks or {}
        checked = checks.items() ^ self._last_node_checks.items()
        _enqueue(self._changed_projects, {need.service.project for need, _ in checked})
        if nodes or touched:
            _enqueue(self._changed_projects, self._projects_with_pending_tasks)
        is_clock_set = observed.wall_clock != self._wall_clock  # schedules are due at other times
        self._wall_clock = observed.wall_clock
        if is_time or is_clock_set:
            _enqueue(self._changed_projects, self._projects_with_wakeup)
            self._projects_with_wakeup = set()
        if before is None or is_full or before.cluster != snapshot.cluster:
            _enqueue(
                self._full_pass_projects,
                {key.project for key in chain(snapshot.services, self._task_index)},
            )
        projects = self._select_projects(snapshot)
        desired = {key for key in snapshot.services if key.project in projects}
        assigned = {key for key in self._task_index if key.project in projects}
        services = frozenset(desired | assigned)
        hold.record_planned(services, self._task_index, snapshot, observed)
        return PlanScope(self._task_index, services)

    def record_committed_round(
        self, scope: PlanScope, waiting: Iterable[SlotKey], left: Set[str], *, timed: Set[str]
    ) -> None:
        """Record that a round was committed.

        Args:
            scope: Its scope, from `next_round_scope`.
            waiting: Slots that could not be placed.
            left: Projects that were only partly committed; they are due again.
            timed: Projects that requested a wake-up time; an empty name means all of them.
        """
        assert scope.services is not None, "not from here"
        projects = {key.project for key in scope.services}
        self._projects_with_pending_tasks -= projects
        self._projects_with_pending_tasks |= {slot.project for slot in waiting}
        self._projects_with_wakeup |= projects if "" in timed else timed
        for queue in (self._urgent_projects, self._changed_projects, self._full_pass_projects):
            for project in projects:
                queue.pop(project, None)
        _enqueue(self._changed_projects, left)

    def _select_projects(self, snapshot: Snapshot) -> set[str]:
        """Return the projects of the next round, and forget those that no longer exist."""
        queues = (self._urgent_projects, self._changed_projects, self._full_pass_projects)
        if not self.has_queued_projects:
            return set()
        sizes = self._task_counts_by_project(snapshot)
        selected: set[str] = set()
        size = 0
        for queue in queues:
            for project in [name for name in queue if name not in sizes]:
                del queue[project]
            for project in queue:
                if project in selected:
                    continue
                if selected and size + sizes[project] > self._round_tasks_max:
                    return selected
                selected.add(project)
                size += sizes[project]
        return selected

    def _task_counts_by_project(self, snapshot: Snapshot) -> Counter[str]:
        """Return the number of tasks that every project has, or should have."""
        sizes: Counter[str] = Counter()
        for key, record in snapshot.services.items():
            mode = record.spec.mode
            wanted = len(snapshot.nodes) if mode.kind in GLOBAL_KINDS else mode.replicas
            sizes[key.project] += max(wanted, len(self._task_index.get(key, ())))
        for key, slots in self._task_index.items():
            if key not in snapshot.services:
                sizes[key.project] += len(slots)
        return sizes

    def _projects_with_new_reports(self, observed: ObservedState) -> tuple[set[str], set[str]]:
        """Return the projects with first reports of healthy tasks, and those with other news."""
        before, after = self._last_attempts, observed.attempts
        self._last_attempts = after
        confirmed: set[str] = set()
        others: set[str] = set()
        for task_id in () if before is after else changed_keys(before, after):
            if (slot := self._task_index.slot_of(task_id)) is not None:
                first = after.get(task_id) if before.get(task_id) is None else None
                (confirmed if first and is_attempt_ready(first) else others).add(slot.project)
        return confirmed, others

    def _projects_with_kept_news(
        self, snapshot: Snapshot, observed: ObservedState, nodes: Iterable[NodeId]
    ) -> set[str]:
        """Return the projects with a kept task whose node has changed, or no longer reports it."""
        changed, before = set(nodes), self._last_attempts
        return {
            slot.project
            for slot, task in snapshot.kept_tasks.items()
            if task.node_id in changed
            or (task.task_id in before and task.task_id not in observed.attempts)
        }

    def _changed_nodes(self, snapshot: Snapshot, observed: ObservedState) -> list[NodeId]:
        """Return the nodes whose entry, condition or reports have changed."""
        fingerprints = {
            node_id: _node_fingerprint(snapshot, observed, node_id) for node_id in snapshot.nodes
        }
        before, self._node_fingerprints = self._node_fingerprints, fingerprints
        changed = [node_id for node_id, node in fingerprints.items() if before.get(node_id) != node]
        return [*changed, *(node_id for node_id in before if node_id not in fingerprints)]


def _enqueue(queue: dict[str, None], projects: Iterable[str]) -> None:
    """Add projects to the end of a queue that does not hold them yet."""
    queue.update(dict.fromkeys(sorted(set(projects) - queue.keys())))


def _list_released_nodes(before: Snapshot, after: Snapshot) -> Set[NodeId]:
    """Return the nodes whose proxies need no longer wait for visitors to leave."""
    if before.entry_decision is after.entry_decision:
        return set()
    return list_visited_nodes(before, includes_last=True) - list_visited_nodes(after)


def _projects_with_global_services(snapshot: Snapshot) -> set[str]:
    """Return the projects that have a global service."""
    return {
        key.project
        for key, record in snapshot.services.items()
        if record.spec.mode.kind in GLOBAL_KINDS
    }


def _node_fingerprint(
    snapshot: Snapshot, observed: ObservedState, node_id: NodeId
) -> _NodeFingerprint:
    node = observed.nodes.get(node_id)
    record = snapshot.nodes[node_id]
    if node is None:
        return (
            record,
            None,
            None,
            frozenset(),
            False,
            False,
            frozenset(),
            frozenset(),
            False,
            False,
            False,
            False,
            (),
        )
    return (
        record,
        node.condition,
        node.info,
        frozenset((key, bool(layer.databases)) for key, layer in node.layers.items()),
        node.is_leaving,
        node.has_reported_all_attempts,
        node.volumes,
        list_blocking_faults(node),
        bool(node.unreadable_report_error),
        node.has_singleton_lease_expired,
        node.is_catching_up,
        node.has_reported_all_volumes,
        (node.anonymous_data, node.anonymous_databases, node.unused_volumes),
    )


def _projects_changed_in_store(before: Snapshot, after: Snapshot) -> set[str]:
    """Return the projects with changes of anything but assignments."""
    services = (
        *differing_keys(before.services, after.services),
        *differing_keys(before.rollouts, after.rollouts),
        *differing_keys(before.port_verdicts, after.port_verdicts),
        *differing_keys(before.cron_verdicts, after.cron_verdicts),
    )
    projects = set(differing_keys(before.projects, after.projects))
    projects |= set(differing_keys(before.takeovers, after.takeovers))
    projects |= {key.project for key in services}
    projects |= {key.project for key in differing_keys(before.job_verdicts, after.job_verdicts)}
    projects |= {key.project for key in differing_keys(before.database_pins, after.database_pins)}
    projects |= {key.project for key in differing_keys(before.kept_tasks, after.kept_tasks)}
    if before.moves is not after.moves:
        projects |= {
            slot.project for slot in (*moving_slots(before.moves), *moving_slots(after.moves))
        }
    return projects | {key.project for key in differing_keys(before.volume_pins, after.volume_pins)}
