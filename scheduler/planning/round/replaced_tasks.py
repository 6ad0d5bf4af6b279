"""Keeps the history of tasks that were removed from nodes in this term, for `dray ps -a`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.model import (
    JOB_KINDS,
    TERMINAL_ATTEMPT_STATES,
    AttemptReport,
    AttemptState,
    NodeCondition,
    ServiceKey,
    ServiceRevision,
    TaskAssignment,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import describe_reason
from dray.scheduler.planning.round.steps import AddTaskEdit, AssignmentStep, RemoveTaskEdit
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SlotState, Task

HISTORY_PER_SLOT_MAX: Final = 4  # with the current task, Swarm's default of 5
HISTORY_PER_SERVICE_MAX: Final = 50
TRACKED_SERVICES_MAX: Final = 500  # those whose tasks were replaced last
RECORDED_STEPS_MAX: Final = 500  # of one round, the last ones
STOP_REASONS_MAX: Final = 10_000  # tasks whose reason to stop is remembered


class ReplacedTasks:
    """The last replaced tasks of each service. Jobs are left out: `dray jobs` lists their runs.

    Attributes:
        by_service: The tasks, newest first. Replaced, never changed.
    """

    def __init__(self) -> None:
        """Start with none."""
        self.by_service: Mapping[ServiceKey, tuple[Task, ...]] = {}
        self._stop_reasons: dict[TaskId, str] = {}

    def record_steps(
        self,
        snapshot: Snapshot,
        observed: ObservedState,
        steps: Sequence[AssignmentStep],
        now_unix_s: float,
    ) -> None:
        """Record the tasks that these committed steps removed from their nodes."""
        # The containers of a removed service may still run on a node that is down.
        down = {key for key, node in observed.nodes.items() if node.condition is NodeCondition.DOWN}
        history = {
            key: kept
            for key, tasks in self.by_service.items()
            if (kept := tasks if key in snapshot.services else _select_lost(snapshot, tasks, down))
        }
        for step in steps[-RECORDED_STEPS_MAX:]:
            key = step.action.slot.service_key
            reason = describe_reason(snapshot.moves, step.action.slot, step.action.reason)
            record = snapshot.services.get(key)
            is_job = record is not None and record.spec.mode.kind in JOB_KINDS
            if is_job and record is not None and not record.spec.is_stopped:
                continue
            for edit in step.edits:
                if (record is None or is_job) and edit.node_id not in down:
                    continue
                if isinstance(edit, RemoveTaskEdit):
                    reason = self._stop_reasons.pop(edit.task_id, reason)
                    if (task := _find_removed_task(snapshot, edit)) is not None:
                        report = _last_report(observed, task.task_id, now_unix_s)
                        past = _build_history_entry(snapshot, edit.node_id, task, report, reason)
                        if record is not None or _select_lost(snapshot, (past,), down):
                            history[key] = _prepend_and_trim(past, history.pop(key, ()))
                elif not isinstance(edit, AddTaskEdit):
                    self._stop_reasons[edit.task_id] = reason
                elif key in history:  # a kept task that starts again was not replaced
                    history[key] = tuple(t for t in history[key] if t.task_id != edit.task.task_id)
        while len(self._stop_reasons) > STOP_REASONS_MAX:
            del self._stop_reasons[next(iter(self._stop_reasons))]
        self.by_service = dict(list(history.items())[-TRACKED_SERVICES_MAX:])


def _select_lost(snapshot: Snapshot, tasks: Sequence[Task], down: set[NodeId]) -> tuple[Task, ...]:
    """Return the tasks that may still run on nodes that are down; those stop their singletons."""

    def is_singleton(task: Task) -> bool:
        revision = ServiceRevision(task.service_revision)
        record = snapshot.service_revision(task.slot.service_key, revision)
        return record is not None and record.spec.dray.singleton

    return tuple(task for task in tasks if task.node_id in down and not is_singleton(task))


def _find_removed_task(snapshot: Snapshot, edit: RemoveTaskEdit) -> TaskAssignment | None:
    assignment = snapshot.assignments.get(edit.node_id)
    tasks = assignment.tasks if assignment else ()
    return next((task for task in tasks if task.task_id == edit.task_id), None)


def _last_report(observed: ObservedState, task_id: TaskId, now_unix_s: float) -> AttemptReport:
    """Return how a task ended; without a report of that, only when it was given up."""
    last = observed.attempts.get(task_id) or ObservedAttempt(task_id, 1, AttemptState.PENDING)
    report = observed.wall_clock.with_dates(last)
    if report.state in TERMINAL_ATTEMPT_STATES:
        return report
    return replace(report, state=AttemptState.STOPPED, since_unix_s=now_unix_s, reason="")


def _build_history_entry(
    snapshot: Snapshot, node_id: NodeId, task: TaskAssignment, report: AttemptReport, reason: str
) -> Task:
    node = snapshot.nodes.get(node_id)
    record = snapshot.service_revision(task.slot.service_key, task.service_revision)
    return Task(
        task.slot,
        SlotState.STOPPING,
        task.task_id,
        node_id,
        node.name if node else "",
        task.service_revision,
        task.epoch,
        record.spec.task.container.image.reference if record else "",
        report,
        "; ".join(filter(None, (reason, report.reason))),
        is_stopping=True,
        is_replaced=True,
    )


def _prepend_and_trim(newest: Task, older: tuple[Task, ...]) -> tuple[Task, ...]:
    of_slot = [task for task in older if task.slot == newest.slot]
    dropped = {task.task_id for task in of_slot[HISTORY_PER_SLOT_MAX - 1 :]}
    return (newest, *(task for task in older if task.task_id not in dropped))[
        :HISTORY_PER_SERVICE_MAX
    ]
