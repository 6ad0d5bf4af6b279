"""Keeps a service that has ended by itself from running again when its task would have to move.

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
    ServiceRevision,
    SlotKey,
)
from dray.scheduler.planning.reconcile.actions import (
    Action,
    CreateTask,
    DeleteVerdict,
    MoveTask,
    StoreVerdict,
    VerdictChange,
)
from dray.scheduler.planning.reconcile.failover import is_outcome_awaited
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.slots import stop_or_forget_tasks
from dray.scheduler.planning.rollout import is_update_paused, target_revision
from dray.scheduler.store.core.records import JobVerdict

_FINAL_SUCCESS_CONDITIONS: Final = (RestartCondition.NONE, RestartCondition.ON_FAILURE)
_NO_EXIT_CODE: Final = 125  # Docker's own, for a failure that is not the program's


@dataclass(slots=True)
class CompletedSlots:
    """The slots of a service that get no new task of their last or its target revision.

    Attributes:
        stored: Those whose result is stored, with the revision that they ran.
        new: Those whose result `changes` store. Their tasks stay until then.
    """

    target: ServiceRevision
    stored: dict[SlotKey, ServiceRevision] = field(default_factory=dict)
    new: set[SlotKey] = field(default_factory=set)
    changes: list[VerdictChange] = field(default_factory=list)


def find_completed_slots(
    context: PlanningContext, target: ServiceRecord, wanted: Collection[int], *, is_paused: bool
) -> CompletedSlots:
    """Return the completed slots of a service that is no job, and the changes of their results.

    Args:
        target: The revision that its tasks are updated to; after a rollback, an earlier one.
        is_paused: Its update is paused, so slots keep their revisions, and their results too.
    """
    key, found = ServiceKey(target.project, target.spec.name), CompletedSlots(target.revision)
    is_stopped = context.snapshot.services[key].spec.is_stopped
    is_global = target.spec.mode.kind is ServiceModeKind.GLOBAL and not is_stopped
    held = context.assigned_tasks.get(key, {})
    ended = list_slot_results(context, key, None if is_paused else target.revision)
    for verdict in context.list_job_verdicts(key):
        number = verdict.slot.slot
        # A global service's slot returns with its node, and another node may get its number.
        is_wanted = verdict.node_id in context.snapshot.nodes if is_global else number in wanted
        if (
            number in ended
            and not target.awaits_restart(verdict.service_revision)
            and not (
                len(wanted) > 1 and target.is_restart and verdict.service_revision < target.revision
            )
            and _is_result_final(context, target, verdict)
            and is_wanted
            and not any(_has_run_since(context, item, verdict) for item in held.get(number, ()))
        ):
            found.stored[verdict.slot] = verdict.service_revision
        else:
            found.changes.append(DeleteVerdict(verdict, "the slot runs again, or is not wanted"))
    for number, items in held.items():
        if len(items) != 1 or number not in wanted:
            continue
        lost = read_lost_result(context, target, items[0])
        if lost is None and not _has_ended_by_itself(context, items[0]):
            continue
        task, is_target = items[0].task, context.matches_revision(items[0], target.revision)
        revision = target.revision if is_target else task.service_revision
        result = read_result(context, revision, items[0]) if is_target or is_paused else None
        result = result or lost
        is_new = task.slot not in context.snapshot.job_verdicts
        is_new &= not target.awaits_restart(task.service_revision)
        is_new &= not (len(wanted) > 1 and awaits_resumption(context, target, items[0]))
        if result and is_new and _is_result_final(context, target, result):
            found.new.add(task.slot)
            found.changes.append(StoreVerdict(result, "it has ended, and is not restarted"))
    return found


def awaits_resumption(context: PlanningContext, target: ServiceRecord, item: AssignedTask) -> bool:
    """Return whether one of several replicas had ended when a revision was written that starts it.

    Any revision starts what a user has stopped with Docker. Only that of an unchanged `up` starts
    what has exited by itself.
    """
    attempt = context.latest_attempt(item) if item.task.service_revision < target.revision else None
    if attempt is None or not (
        attempt.is_stopped_by_user or (target.is_restart and context.has_reported_final_exit(item))
    ):
        return False
    return context.observed.wall_clock.to_date(attempt.since_unix_s) <= target.created_unix_s


def list_slot_results(
    context: PlanningContext, key: ServiceKey, revision: ServiceRevision | None
) -> dict[int, JobVerdict]:
    """Return the stored results of a revision by slot; None: of any revision."""
    return {
        verdict.slot.slot: verdict
        for verdict in context.list_job_verdicts(key)
        if revision is None
        or context.are_revisions_equivalent(key, verdict.service_revision, revision)
    }


def has_completed(context: PlanningContext, key: ServiceKey) -> bool:
    """Return whether a slot of a service has exited with 0, and so gets no new task."""
    record, rollout = context.snapshot.services[key], context.snapshot.rollouts.get(key)
    target = None if is_update_paused(record, rollout) else target_revision(record, rollout)
    return any(not result.exit_code for result in list_slot_results(context, key, target).values())


def read_result(
    context: PlanningContext, revision: ServiceRevision, item: AssignedTask
) -> JobVerdict | None:
    """Return how a task has exited for good; None: it has not, or it was stopped."""
    attempt = context.latest_attempt(item)
    if attempt is None or not context.has_reported_final_exit(item):
        return None
    if attempt.state is AttemptState.STOPPED:
        return None
    exit_code, reason = attempt.exit_code or _NO_EXIT_CODE, attempt.reason
    if attempt.state is AttemptState.COMPLETED:
        exit_code, reason = 0, ""
    dated = context.with_dates(attempt)
    times = (dated.started_unix_s, dated.since_unix_s)
    source = (attempt.task_id, attempt.attempt)
    return JobVerdict(item.task.slot, revision, exit_code, reason, item.node_id, *times, *source)


def read_lost_result(
    context: PlanningContext, record: ServiceRecord, item: AssignedTask
) -> JobVerdict | None:
    """Return the failure of a task whose outcome is awaited in vain; None: it is no such task.

    A removed node never reports again. A run that waited for a node would block its job's later
    runs, unless those need that node too, which is for the caller to know.
    """
    spec, slot, run = record.spec, item.task.slot, record.spec.dray.run
    if not spec.awaits_outcome or (run is None and context.is_registered(item.node_id)):
        return None
    if not (
        context.is_given_up(item, is_singleton=spec.dray.singleton)
        and context.matches_revision(item, record.revision)
        and is_outcome_awaited(context, spec, item)
    ):
        return None
    command = f"run {slot.project}/{run.job}" if run else f"restart {slot.project}/{slot.service}"
    reason = f"its node was lost, so its outcome is unknown; `dray {command}` runs it again"
    attempt = context.latest_attempt(item)
    return JobVerdict(
        slot,
        record.revision,
        _NO_EXIT_CODE,
        reason,
        item.node_id,
        context.with_dates(attempt).started_unix_s if attempt else 0.0,
        context.wall_unix_s,
        item.task.task_id,
        attempt.attempt if attempt else 0,
    )


def withhold_new_tasks(
    context: PlanningContext, completed: CompletedSlots, stops: list[Action], starts: list[Action]
) -> tuple[list[Action], list[Action]]:
    """Return a service's actions without those that would repeat a run; a move only removes.

    A slot of a paused update may still return to the revision that serves.
    """
    stops = [action for action in stops if action.slot not in completed.new]
    allowed: list[Action] = []
    for action in (action for action in starts if action.slot not in completed.new):
        assert isinstance(action, CreateTask | MoveTask), action
        key, last = action.slot.service_key, completed.stored.get(action.slot)
        if last is None or not any(
            context.are_revisions_equivalent(key, action.service_revision, withheld)
            for withheld in (last, completed.target)
        ):
            allowed.append(action)
        elif isinstance(action, MoveTask):
            items = context.assigned_tasks[key][action.slot.slot]
            leaving = [item for item in items if item.task.task_id == action.old_task_id]
            stops += stop_or_forget_tasks(context, leaving, action.reason)
    return stops, allowed


def _is_result_final(context: PlanningContext, target: ServiceRecord, result: JobVerdict) -> bool:
    """Return whether a slot's policy leaves it exited; one that is not updated keeps its own."""
    key, revision = result.slot.service_key, result.service_revision
    is_target = context.are_revisions_equivalent(key, revision, target.revision)
    record = target if is_target else context.snapshot.service_revision(key, revision)
    if record is None:
        return False
    if result.exit_code:
        return not record.spec.task.restart.always_restarts(is_success=False)
    return record.spec.task.restart.condition in _FINAL_SUCCESS_CONDITIONS


def _has_run_since(context: PlanningContext, item: AssignedTask, result: JobVerdict) -> bool:
    """Return whether a task was started after its slot's result, as by `docker start`."""
    attempt = context.latest_attempt(item)
    if attempt is None or item.task.stop or not context.is_registered(item.node_id):
        return False
    is_later = attempt.task_id == result.task_id and attempt.attempt > result.attempt
    return is_later or not context.has_reported_final_exit(item)


def _has_ended_by_itself(context: PlanningContext, item: AssignedTask) -> bool:
    """Return whether a task's program has run and ended; one that never started may still move."""
    attempt = context.latest_attempt(item)
    if attempt is None or attempt.is_asleep or item.task.stop:
        return False
    has_started = bool(attempt.started_unix_s) or attempt.exit_code is not None
    return attempt.state is AttemptState.COMPLETED or (
        attempt.state is AttemptState.FAILED and has_started
    )
