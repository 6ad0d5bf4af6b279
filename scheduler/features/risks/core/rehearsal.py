"""Runs the leader's planning rounds on a copy of the state, where new tasks are healthy at once.

Long computations are generators that yield between short steps, so that their caller can give way
to the real rounds.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Generator, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from typing import Any, Final, cast

from dray.model import (
    GLOBAL_KINDS,
    NO_EPOCH,
    Assignment,
    AttemptState,
    Health,
    NodeCondition,
    ServiceKey,
    SlotKey,
    StoreRevision,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.catch import call_catching_errors
from dray.scheduler.planning.placement import RefusalReason, UnplacedSlots
from dray.scheduler.planning.reconcile import ActionReason, NodeObservation, PlanScope, TaskIndex
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.steps import AddTaskEdit, AssignmentStep
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey

type Steps[T] = Generator[None, None, T]
ROUNDS_MAX: Final = 8  # preemptions, sidecars and shared volumes each take another round
_UNSPLIT_SERVICES_MAX: Final = 50
_PART_SERVICES_MAX: Final = 8  # a real round that begins shares the GIL with the rest of one part


def run_steps[T](steps: Steps[T]) -> T:
    """Run a computation to its end without a pause."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return cast("T", end.value)


class Rehearsal:
    """A copy of the state, and the slots that need a task in it.

    Attributes:
        missing: The slots that have no task yet.
        placed: The nodes of those that got one.
        evicted: The slots whose tasks were preempted.
        refusals: Why slots fit nowhere.
        failed_projects: Projects whose planning raised an error.
        is_split: Services were planned in parts, so the leader may place them in another order.
    """

    def __init__(self, context: PlanningContext, columns: ClusterViewBuilder) -> None:
        """Start from the state of `context`, which is never changed."""
        assert isinstance(context.assigned_tasks, TaskIndex)
        self.snapshot, self.observed = context.snapshot, context.observed
        self.tasks = context.assigned_tasks
        self.missing: set[SlotKey] = set()
        self.placed: dict[SlotKey, NodeId] = {}
        self.evicted: set[SlotKey] = set()
        self.refusals: dict[SlotKey, UnplacedSlots] = {}
        self.failed_projects: set[str] = set()
        self.is_split = False
        self._context, self._columns = context, columns
        self._unapplied: list[AssignmentStep] = []  # most losses need no second round

    def switch_off(
        self, node_ids: Set[NodeId], since_s: float, zone: str, *, has_lease_expired: bool
    ) -> None:
        """Make nodes down since so many seconds, together with a zone if one is named."""
        down = NodeObservation(
            NodeCondition.DOWN,
            self._context.now_unix_s - since_s,
            has_singleton_lease_expired=has_lease_expired,
            cut_off_zone=zone,
        )
        nodes = dict(self.observed.nodes)
        for node_id in node_ids:
            last = nodes.get(node_id, down)
            nodes[node_id] = replace(down, info=last.info)
        self.observed = replace(self.observed, nodes=nodes)

    def store_pins(self, pins: Sequence[VolumePin]) -> None:
        """Replace the pins of volumes."""
        if changed := {VolumeKey(pin.project, pin.volume): pin for pin in pins}:
            merged = {**self.snapshot.volume_pins, **changed}
            self.snapshot = replace(self.snapshot, volume_pins=merged)

    def settle(self) -> Steps[None]:
        """Plan until no more missing slots get a task."""
        due = self.missing
        for _ in range(ROUNDS_MAX):
            has_changed = False
            for services in self._split_scope(due):
                has_changed |= self._plan(services)
                yield
            if not has_changed:
                return
            due = set(filter(self._may_fit_later, self.missing))

    def _may_fit_later(self, slot: SlotKey) -> bool:
        refusal = self.refusals.get(slot)
        if refusal is None or self.evicted:
            return True
        return any(count.reason is RefusalReason.AFFINITY for count in refusal.refusals)

    def _split_scope(self, slots: Set[SlotKey]) -> Iterator[frozenset[ServiceKey]]:
        batch: list[ServiceKey] = []
        keys = sorted({slot.service_key for slot in slots})
        for key in keys:
            is_full = len(keys) > _UNSPLIT_SERVICES_MAX and len(batch) >= _PART_SERVICES_MAX
            project = self.snapshot.projects.get(key.project)
            is_gang = project is not None and project.spec.gang
            if is_full and not (is_gang and key.project == batch[-1].project):
                yield frozenset(batch)
                batch, self.is_split = [], True
            batch.append(key)
        if batch:
            yield frozenset(batch)

    def _plan(self, services: frozenset[ServiceKey]) -> bool:
        """Plan one round, and return whether it changes anything."""
        self.apply_steps()
        planned = call_catching_errors(
            lambda: plan_round(
                self.snapshot,
                self.observed,
                self._columns,
                epoch=NO_EPOCH,
                now_unix_s=self._context.wall_unix_s,
                ids=self._context.ids,
                scope=PlanScope(self.tasks, services),
            )
        )
        if isinstance(planned, Exception):
            projects = sorted({key.project for key in services})
            if len(projects) == 1:
                self.failed_projects.update(projects)
                return False
            parts = (frozenset(key for key in services if key.project == p) for p in projects)
            return sum(map(self._plan, parts)) > 0
        for refusal in planned.placement.unplaced:
            self.refusals.update(dict.fromkeys(refusal.slots, refusal))
        for step in planned.steps:
            slot = step.action.slot
            if step.action.reason is ActionReason.DISPLACED:
                self.evicted.add(slot)
                self.missing.add(slot)
                self.placed.pop(slot, None)
            if slot in self.missing:  # other steps, as of an update, do not follow from the loss
                self._unapplied.append(step)
                if isinstance(edit := step.edits[-1], AddTaskEdit):
                    self.missing.remove(slot)
                    self.placed[slot] = edit.node_id
        return bool(self._unapplied)

    def apply_steps(self) -> None:
        """Carry out the last round: new tasks run, and stopped ones are gone."""
        steps, self._unapplied = self._unapplied, []
        if not steps:
            return
        assignments, cluster_id = dict(self.snapshot.assignments), self.snapshot.cluster.cluster_id
        started: dict[TaskId, ObservedAttempt] = {}
        for edit in (edit for step in steps for edit in step.edits):
            old = assignments.get(edit.node_id) or Assignment(
                cluster_id, edit.node_id, NO_EPOCH, StoreRevision(0)
            )
            if isinstance(edit, AddTaskEdit):
                tasks, task_id = (*old.tasks, edit.task), edit.task.task_id
                # Services with `condition: service_healthy` would wait for any other health.
                started[task_id] = ObservedAttempt(
                    task_id, 1, AttemptState.RUNNING, health=Health.HEALTHY
                )
            else:
                tasks = tuple(task for task in old.tasks if task.task_id != edit.task_id)
            assignments[edit.node_id] = replace(old, tasks=tasks)
        self.store_pins([pin for step in steps for _, pin in step.volume_pins])
        self.store_assignments(assignments)
        attempts: Any = self.observed.attempts
        if isinstance(attempts, ChainMap):
            started, attempts = {**attempts.maps[0], **started}, attempts.maps[1]
        self.observed = replace(self.observed, attempts=ChainMap(started, attempts))

    def build_context(self) -> PlanningContext:
        """Return the state after all rounds so far."""
        self.apply_steps()
        now_unix_s, ids = self._context.wall_unix_s, self._context.ids
        return PlanningContext(self.snapshot, self.observed, now_unix_s, ids, self.tasks)

    def store_assignments(self, assignments: Mapping[NodeId, Assignment]) -> None:
        """Replace the assignments of all nodes."""
        self.snapshot = replace(self.snapshot, assignments=assignments)
        self.tasks = self.tasks.copy()
        self.tasks.update(self.snapshot)


def rehearse_deployment(
    context: PlanningContext, columns: ClusterViewBuilder, project: str
) -> Steps[Rehearsal]:
    """Return the state after a project's update, without its waits for health and dependencies."""
    rehearsal, snapshot = Rehearsal(context, columns), context.snapshot
    records = {key: record for key, record in snapshot.services.items() if key.project == project}
    assignments = dict(snapshot.assignments)
    for key, record in records.items():
        if not record.spec.dray.schedule:
            numbers = range(1, record.spec.mode.replicas + 1)
            rehearsal.missing.update(SlotKey(project, key.service, n) for n in numbers)
    for key in (key for key in rehearsal.tasks if key.project == project):
        for item in rehearsal.tasks.tasks_of_service(key):
            is_wanted = item.task.slot in rehearsal.missing and not item.task.stop
            if is_wanted and context.matches_revision(item, records[key].revision):
                rehearsal.missing.remove(item.task.slot)
            elif key not in records or records[key].spec.mode.kind not in GLOBAL_KINDS:
                old = assignments[item.node_id]
                tasks = tuple(task for task in old.tasks if task.task_id != item.task.task_id)
                assignments[item.node_id] = replace(old, tasks=tasks)
        yield
    unordered = {key: replace(r, spec=replace(r.spec, depends_on=())) for key, r in records.items()}
    rehearsal.snapshot = replace(
        snapshot,
        services={**snapshot.services, **unordered},
        rollouts={key: item for key, item in snapshot.rollouts.items() if key not in records},
    )
    rehearsal.store_assignments(assignments)
    yield from rehearsal.settle()
    rehearsal.apply_steps()
    return rehearsal
