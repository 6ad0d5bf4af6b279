"""Lets a new leader plan a settled project once, instead of once for each node that reconnects.

Most nodes report to a new leader only that their tasks still run. A project is *held* after such
news, until all nodes have reported or the hold time is over. Any other reason to plan a project
works as ever, and a project with work in progress is never held: so failovers and users' changes do
not wait. The hold time grows with the cost of planning; a small cluster has none.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import Final

from dray.model import Availability, NodeCondition, NodeRecord, ServiceKey, ServiceModeKind
from dray.names import NodeId
from dray.scheduler.planning.reconcile import ObservedState, TaskIndex
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.planning.reconcile.inputs.planning_context import (
    list_blocking_faults,
    moving_slots,
)
from dray.scheduler.planning.reconcile.updates import UNFINISHED_ROLLOUT_STATES
from dray.scheduler.store.core.snapshot import Snapshot

HOLD_TASKS_MIN: Final = 500  # fewer take no longer to plan than the pause between two rounds
HOLD_S_PER_TASK: Final = 0.0005  # about twenty times as long as planning takes
HOLD_MAX_S: Final = 10.0
# A node that is slow to reconnect passes through these, none of which moves a task.
_RECONNECTING_CONDITIONS: Final = frozenset(
    {NodeCondition.UNKNOWN, NodeCondition.UNREACHABLE, NodeCondition.STALLED, NodeCondition.READY}
)


def compute_hold_s(task_count: int) -> float:
    """Return how long a new leader may put off routine work, while nodes reconnect."""
    return min(HOLD_MAX_S, HOLD_S_PER_TASK * task_count) if task_count >= HOLD_TASKS_MIN else 0.0


class ReconnectionHold:
    """The nodes that have yet to report in one term, and the projects that wait for them.

    Attributes:
        hold_s: The longest time that a project is held.
        release_at_s: When the held projects are due, on the monotonic clock; None: there are none.
    """

    def __init__(self, snapshot: Snapshot, task_count: int) -> None:
        """Await all nodes of a term's first snapshot, except those known to be down."""
        self.hold_s = compute_hold_s(task_count)
        self.release_at_s: float | None = None
        verdicts = snapshot.node_verdicts
        self._awaited_nodes: dict[NodeId, NodeRecord] = {
            node_id: record
            for node_id, record in snapshot.nodes.items()
            if task_count >= HOLD_TASKS_MIN
            if node_id not in verdicts or not verdicts[node_id].down_since_unix_s
        }
        self._held_projects: set[str] = set()
        self._settled_projects: set[str] = set()
        self._edited_projects: set[str] = set()

    @property
    def is_active(self) -> bool:
        """Whether any node has yet to report."""
        return bool(self._awaited_nodes)

    def take_routine_nodes(
        self, changed: Iterable[NodeId], snapshot: Snapshot, observed: ObservedState
    ) -> set[NodeId]:
        """Return the changed nodes that are merely reconnecting; await only unfinished ones."""
        routine = set()
        for node_id in self._awaited_nodes.keys() & changed:
            record, node = self._awaited_nodes[node_id], observed.nodes.get(node_id)
            if snapshot.nodes.get(node_id) == record and not _needs_attention(record, node):
                routine.add(node_id)
            if node_id not in routine or _has_fully_reported(node):
                del self._awaited_nodes[node_id]
        return routine

    def record_edits(self, projects: Set[str]) -> None:
        """Never hold these projects again: they have changed in the store."""
        if self.is_active:
            self._edited_projects |= projects
        self._settled_projects -= projects

    def select_due(self, projects: Set[str], now_s: float) -> set[str]:
        """Hold the settled ones of projects with routine news; return all that are due now."""
        self._held_projects |= projects & self._settled_projects
        due = {*projects} - self._settled_projects
        if self.release_at_s is None:
            self.release_at_s = now_s + self.hold_s
        if not self.is_active or now_s >= self.release_at_s:
            due, self._held_projects = due | self._held_projects, set()
        if not self._held_projects:
            self.release_at_s = None
        return due

    def record_planned(
        self,
        services: Set[ServiceKey],
        tasks: TaskIndex,
        snapshot: Snapshot,
        observed: ObservedState,
    ) -> None:
        """Note which of the projects of a round are settled; `services` has all of theirs."""
        projects = {key.project for key in services}
        self._held_projects -= projects
        self._settled_projects -= projects
        if not self.is_active or not projects:
            return
        troubled = {
            node_id
            for node_id, record in snapshot.nodes.items()
            if _needs_attention(record, observed.nodes.get(node_id))
        }
        busy = {
            key.project
            for key in services
            if not _is_settled(key, tasks, snapshot, self._awaited_nodes, troubled)
        }
        busy |= {slot.project for slot in moving_slots(snapshot.moves)}
        self._settled_projects |= projects - busy - self._edited_projects


def _needs_attention(record: NodeRecord, node: NodeObservation | None) -> bool:
    """Return whether anything known of a node could make its tasks move."""
    return record.availability is Availability.DRAIN or (
        node is not None
        and (
            node.condition not in _RECONNECTING_CONDITIONS
            or node.is_leaving
            or node.is_shutting_down
            or node.has_singleton_lease_expired
            or bool(list_blocking_faults(node) or node.unreadable_report_error)
        )
    )


def _has_fully_reported(node: NodeObservation | None) -> bool:
    return (
        node is not None
        and node.condition is NodeCondition.READY
        and node.has_reported_all_attempts
        and node.has_reported_all_volumes
    )


def _is_settled(
    key: ServiceKey,
    tasks: TaskIndex,
    snapshot: Snapshot,
    awaited: Mapping[NodeId, NodeRecord],
    troubled: Set[NodeId],
) -> bool:
    """Return whether a service has no update in progress, and one task in each slot that stays."""
    record, rollout = snapshot.services.get(key), snapshot.rollouts.get(key)
    if record is None or (rollout is not None and rollout.state in UNFINISHED_ROLLOUT_STATES):
        return False
    slots = tasks.get(key, {})
    for items in slots.values():
        # A lost node's tasks stay assigned, and must not keep their projects busy.
        live = [item for item in items if not item.task.stop or item.node_id in awaited]
        if len(live) != 1 or live[0].task.stop or live[0].node_id in troubled:
            return False
    mode = record.spec.mode
    return mode.kind is not ServiceModeKind.REPLICATED or len(slots) == mode.replicas
