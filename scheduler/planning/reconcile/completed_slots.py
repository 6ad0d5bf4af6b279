"""Keeps a service that has exited with 0 from running again when its task would have to move.

Docker does not start such a container after a reboot, and a second run of a seed script would
overwrite data. The result is stored like that of a job, because a lost node reports nothing. Unlike
a job's task, the task stays until it has to leave its node.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from dray.model import (
    AttemptState,
    RestartCondition,
    ServiceKey,
    ServiceModeKind,
    ServiceRecord,
    SlotKey,
)
from dray.scheduler.planning.reconcile.actions import (
    Action,
    DeleteVerdict,
    MoveTask,
    StoreVerdict,
    VerdictChange,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.slots import stop_or_forget_tasks
from dray.scheduler.store.core.records import JobVerdict

_FINAL_SUCCESS_CONDITIONS: Final = (RestartCondition.NONE, RestartCondition.ON_FAILURE)


@dataclass(slots=True)
class CompletedSlots:
    """The slots of a service that get no new task.

    Attributes:
        stored: Those whose result is stored.
        new: Those whose result `changes` store. Their tasks stay until then.
    """

    stored: set[SlotKey] = field(default_factory=set)
    new: set[SlotKey] = field(default_factory=set)
    changes: list[VerdictChange] = field(default_factory=list)


def find_completed_slots(
    context: PlanningContext, record: ServiceRecord, wanted: Collection[int], *, is_updating: bool
) -> CompletedSlots:
    """Return the completed slots of a service that is no job, and the changes of their results.

    Args:
        is_updating: Its rollout is unfinished, or was rolled back. A rollout needs tasks.
    """
    key, found = ServiceKey(record.project, record.spec.name), CompletedSlots()
    may_complete = (
        not is_updating
        and record.spec.mode.kind is ServiceModeKind.REPLICATED
        and record.spec.task.restart.condition in _FINAL_SUCCESS_CONDITIONS
    )
    held = context.assigned_tasks.get(key, {})
    for verdict in context.list_job_verdicts(key):
        number = verdict.slot.slot
        if (
            may_complete
            and number in wanted
            and verdict.exit_code == 0
            and context.are_revisions_equivalent(key, verdict.service_revision, record.revision)
            and not any(_is_reported_alive(context, item) for item in held.get(number, ()))
        ):
            found.stored.add(verdict.slot)
        else:
            found.changes.append(DeleteVerdict(verdict, "the slot runs again, or is not wanted"))
    for number, items in held.items() if may_complete else ():
        result = _find_result(context, record, items[0]) if len(items) == 1 else None
        if result and number in wanted and result.slot not in context.snapshot.job_verdicts:
            found.new.add(result.slot)
            found.changes.append(StoreVerdict(result, "it has exited with 0"))
    return found


def has_completed(context: PlanningContext, key: ServiceKey) -> bool:
    """Return whether a slot of a service has exited with 0, and so gets no new task."""
    revision = context.snapshot.services[key].revision
    return any(
        verdict.exit_code == 0
        and context.are_revisions_equivalent(key, verdict.service_revision, revision)
        for verdict in context.list_job_verdicts(key)
    )


def withhold_new_tasks(
    context: PlanningContext, completed: CompletedSlots, stops: list[Action], starts: list[Action]
) -> tuple[list[Action], list[Action]]:
    """Return a service's actions without the new tasks of completed slots; a move only removes."""
    stops = [action for action in stops if action.slot not in completed.new]
    for move in starts:
        if isinstance(move, MoveTask) and move.slot in completed.stored:
            items = context.assigned_tasks[move.slot.service_key][move.slot.slot]
            leaving = [item for item in items if item.task.task_id == move.old_task_id]
            stops += stop_or_forget_tasks(context, leaving, move.reason)
    withheld = completed.stored | completed.new
    return stops, [action for action in starts if action.slot not in withheld]


def _is_reported_alive(context: PlanningContext, item: AssignedTask) -> bool:
    is_reported = context.latest_attempt(item) is not None
    return is_reported and not item.task.stop and not context.has_reported_final_exit(item)


def _find_result(
    context: PlanningContext, record: ServiceRecord, item: AssignedTask
) -> JobVerdict | None:
    """Return the result of a task of the newest revision that has exited with 0 by itself."""
    attempt = context.latest_attempt(item)
    if attempt is None or attempt.state is not AttemptState.COMPLETED:
        return None
    if attempt.is_asleep or item.task.stop or not context.has_reported_final_exit(item):
        return None
    if not context.matches_revision(item, record.revision):
        return None
    dated = context.observed.wall_clock.with_dates(attempt)
    times = (dated.started_unix_s, dated.since_unix_s)
    source = (attempt.task_id, attempt.attempt)
    return JobVerdict(item.task.slot, record.revision, 0, "", item.node_id, *times, *source)
