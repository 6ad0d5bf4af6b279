"""Tracks which projects a round must plan: those that have changed since the last one.

A project is planned as a whole, since its services wait for each other and share volumes. It is
dirty when something stored about it has changed, when a task of it came or went or was reported on,
when a node that runs a part of it has changed, and when it waits for room and something has changed
that may have made some. Projects with a global service are dirty whenever a node has changed.

Snapshots and reports share what did not change, so that finding the changes costs time for those,
and a comparison of objects for each node. All projects are planned from time to time in any case,
so a change that this misses costs a delay and never a result.

A round covers projects with at most `TASKS_MAX` tasks together (or one project), so that other
changes wait for only a part of a large deployment. Projects take turns: first those of nodes that
have changed, then those that have changed themselves, in that order, then the rest when all are
due.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from itertools import chain
from typing import Final, TypeAlias

from dray.model import (
    GLOBAL_KINDS,
    AttemptReport,
    FaultKind,
    NodeCondition,
    NodeInfo,
    NodeRecord,
    SlotKey,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile import Observed, Scope, TaskIndex
from dray.scheduler.planning.reconcile.moves import moving_slots
from dray.scheduler.store.core.snapshot import Snapshot, differing
from dray.sharded_map import changed_keys

__all__ = ["TASKS_MAX", "DirtyProjects"]

TASKS_MAX: Final = 20_000  # takes about a second to plan, commit and send
_Node: TypeAlias = tuple[
    NodeRecord,
    NodeCondition | None,
    NodeInfo | None,
    bool,
    bool,
    frozenset[str],
    frozenset[FaultKind],
    bool,
    bool,
    bool,
    bool,
]
_NOBODY: Mapping[TaskId, AttemptReport] = {}


class DirtyProjects:
    """The projects that have changed since the last round. For one term, and one thread."""

    def __init__(self, tasks_max: int = TASKS_MAX) -> None:
        """Start with all projects dirty.

        Args:
            tasks_max: Limit of the tasks that a round covers, unless one project has more.
        """
        self._tasks_max = tasks_max
        self._held = TaskIndex()
        self._snapshot: Snapshot | None = None
        self._nodes: dict[NodeId, _Node] = {}
        self._attempts: Mapping[TaskId, AttemptReport] = _NOBODY
        # Projects that have to be planned; each dictionary is a queue without repetitions.
        self._urgent: dict[str, None] = {}
        self._changed: dict[str, None] = {}
        self._swept: dict[str, None] = {}
        self._waiting: set[str] = set()
        self._timed: set[str] = set()
        self._clock_steps = 0

    @property
    def has_more(self) -> bool:
        """Whether projects are left that did not fit into the last round."""
        return bool(self._urgent or self._changed or self._swept)

    @property
    def is_sweeping(self) -> bool:
        """Whether planning all projects is not finished yet."""
        return bool(self._swept)

    def tasks(self) -> TaskIndex:
        """Return the assigned tasks that the last round was planned from, for other threads."""
        return self._held.copy()

    def slot_of(self, task_id: TaskId) -> SlotKey | None:
        """Return the slot of an assigned task; None: nobody is assigned it."""
        return self._held.slot_of(task_id)

    def scope(
        self, snapshot: Snapshot, observed: Observed, *, is_full: bool, is_time: bool
    ) -> Scope:
        """Return the scope of the next round.

        Args:
            snapshot: The store.
            observed: The reports of nodes.
            is_full: All projects are due, in this round and the following ones.
            is_time: The time that a plan has named has come.
        """
        touched = self._held.update(snapshot)
        before, self._snapshot = self._snapshot, snapshot
        nodes = self._changed_nodes(snapshot, observed)
        for node_id in nodes:
            _queue(self._urgent, {key.project for key in self._held.services_on(node_id)})
        _queue(self._changed, {key.project for key in touched})
        if before is not None:
            _queue(self._changed, _stored_changes(before, snapshot))
        _queue(self._changed, self._reported(observed))
        if nodes:
            _queue(self._changed, _global_projects(snapshot))
        if nodes or touched:
            _queue(self._changed, self._waiting)
        is_clock_set, self._clock_steps = (
            observed.clock_steps != self._clock_steps,
            observed.clock_steps,
        )
        if is_time or is_clock_set:
            _queue(self._changed, self._timed)
            self._timed = set()
        if before is None or is_full or before.cluster != snapshot.cluster:
            _queue(self._swept, {key.project for key in chain(snapshot.services, self._held)})
        looked = self._next(snapshot)
        asked = {key for key in snapshot.services if key.project in looked}
        left = {key for key in self._held if key.project in looked}
        return Scope(self._held, frozenset(asked | left))

    def done(
        self, scope: Scope, waiting: Iterable[SlotKey], left: Set[str], *, timed: Set[str]
    ) -> None:
        """Note that a round was carried out.

        Args:
            scope: Its scope, from `scope`.
            waiting: Slots that found no room.
            left: Projects that were carried out only in part: they are due again.
            timed: Projects for which its plan has named a time; with an empty name all of them.
        """
        assert scope.services is not None, "not from here"
        looked = {key.project for key in scope.services}
        self._waiting -= looked
        self._waiting |= {slot.project for slot in waiting}
        self._timed |= looked if "" in timed else timed
        for queue in (self._urgent, self._changed, self._swept):
            for project in looked:
                queue.pop(project, None)
        _queue(self._changed, left)

    def _next(self, snapshot: Snapshot) -> set[str]:
        """Return the projects of the next round, and forget those that no longer exist."""
        queues = (self._urgent, self._changed, self._swept)
        if not self.has_more:
            return set()
        sizes = self._sizes(snapshot)
        looked: set[str] = set()
        size = 0
        for queue in queues:
            for project in [each for each in queue if each not in sizes]:
                del queue[project]
            for project in queue:
                if project in looked:
                    continue
                if looked and size + sizes[project] > self._tasks_max:
                    return looked
                looked.add(project)
                size += sizes[project]
        return looked

    def _sizes(self, snapshot: Snapshot) -> Counter[str]:
        """Return the number of tasks that every project has, or should have."""
        sizes: Counter[str] = Counter()
        for key, record in snapshot.services.items():
            mode = record.spec.mode
            wanted = len(snapshot.nodes) if mode.kind in GLOBAL_KINDS else mode.replicas
            sizes[key.project] += max(wanted, len(self._held.get(key, ())))
        for key, slots in self._held.items():
            if key not in snapshot.services:
                sizes[key.project] += len(slots)
        return sizes

    def _reported(self, observed: Observed) -> set[str]:
        """Return the projects whose tasks have new reports."""
        before, self._attempts = self._attempts, observed.attempts
        if before is observed.attempts:
            return set()
        found = changed_keys(before, observed.attempts)
        services = map(self._held.service_of, found)
        return {key.project for key in services if key is not None}

    def _changed_nodes(self, snapshot: Snapshot, observed: Observed) -> list[NodeId]:
        """Return the nodes whose entry, condition or reports have changed."""
        now = {node_id: _node(snapshot, observed, node_id) for node_id in snapshot.nodes}
        before, self._nodes = self._nodes, now
        changed = [node_id for node_id, node in now.items() if before.get(node_id) != node]
        return [*changed, *(node_id for node_id in before if node_id not in now)]


def _queue(queue: dict[str, None], projects: Iterable[str]) -> None:
    """Add projects to the end of a queue that does not hold them yet."""
    queue.update(dict.fromkeys(sorted(set(projects) - queue.keys())))


def _global_projects(snapshot: Snapshot) -> set[str]:
    """Return the projects that have a global service."""
    return {
        key.project
        for key, record in snapshot.services.items()
        if record.spec.mode.kind in GLOBAL_KINDS
    }


def _node(snapshot: Snapshot, observed: Observed, node_id: NodeId) -> _Node:
    node = observed.nodes.get(node_id)
    record = snapshot.nodes[node_id]
    if node is None:
        return (
            record,
            None,
            None,
            False,
            False,
            frozenset(),
            frozenset(),
            False,
            False,
            False,
            False,
        )
    return (
        record,
        node.condition,
        node.info,
        node.is_leaving,
        node.has_all_attempts,
        node.volumes,
        frozenset(fault.kind for fault in node.faults),
        bool(node.unread),
        node.has_lapsed,
        node.is_catching_up,
        node.has_all_volumes,
    )


def _stored_changes(before: Snapshot, after: Snapshot) -> set[str]:
    """Return the projects with changes of anything but assignments."""
    services = (
        *differing(before.services, after.services),
        *differing(before.rollouts, after.rollouts),
        *differing(before.cron_verdicts, after.cron_verdicts),
    )
    found = set(differing(before.projects, after.projects))
    found |= {key.project for key in services}
    found |= {key.project for key in differing(before.job_verdicts, after.job_verdicts)}
    if before.moves is not after.moves:
        found |= {
            slot.project for slot in (*moving_slots(before.moves), *moving_slots(after.moves))
        }
    return found | {key.project for key in differing(before.volume_pins, after.volume_pins)}
