"""Stops the tasks of a restart in turn; `kept_tasks` starts them again in their containers.

`update_config.parallelism` replicas restart at once, and the next one waits until one of them
serves again. A replica that does not serve needs no turn. The progress is read from the tasks'
revisions, so a new leader continues it.

A replica that has ended beside running ones also starts again with the next `up`, which leaves the
others alone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from dray.model import AttemptState, Health, ServiceKey, ServiceRecord
from dray.scheduler.planning.reasons import Reason, RestartPending
from dray.scheduler.planning.reconcile.actions import Action, ActionReason
from dray.scheduler.planning.reconcile.completed_slots import awaits_resumption
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.dependencies import unmet_dependency_for_restart
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.members import has_elapsed
from dray.scheduler.planning.reconcile.slots import stop_or_forget_tasks


def plan_restarts(
    context: PlanningContext,
    target: ServiceRecord,
    wanted: Collection[int],
    planned: Iterable[Action],
) -> tuple[list[Action], list[Reason]]:
    """Return the stops that are due, and the reasons why others wait.

    Args:
        wanted: The numbers of the service's slots.
        planned: Its other actions; their slots restart later.
    """
    may_resume = len(wanted) > 1 and target.revision > 1
    if not (target.restarted_revision or may_resume):
        return [], []
    key = ServiceKey(target.project, target.spec.name)
    changing = {action.slot.slot for action in planned}
    due = [
        item
        for number, (item, *others) in sorted(context.assigned_tasks.get(key, {}).items())
        if target.awaits_restart(item.task.service_revision)
        or (may_resume and awaits_resumption(context, target, item))
        if number in wanted and not (others or number in changing or item.task.stop)
        if context.has_current_reports(item.node_id)
        and context.matches_revision(item, target.revision)
    ]
    if due and (wait := unmet_dependency_for_restart(context, target)):
        return [], [wait]
    waits: list[Reason] = []
    # The stop gate chooses among the members of a set, since it knows the primary.
    if due and target.spec.update.parallelism and not find_set(context.snapshot, key):
        broken = [item for item in due if not context.is_task_serving(item)]
        serving = [item for item in due if context.is_task_serving(item)]
        busy = _find_busy_slots(context, target, wanted) | {item.task.slot.slot for item in broken}
        spare_count = max(0, target.spec.update.parallelism - len(busy))
        due = broken + serving[:spare_count]
        if serving and not spare_count:
            waits.append(RestartPending(key.service, min(busy)))
    is_singleton = target.spec.dray.singleton
    stops = stop_or_forget_tasks(context, due, ActionReason.RESTARTED, is_singleton=is_singleton)
    return stops, waits


def _find_busy_slots(
    context: PlanningContext, target: ServiceRecord, wanted: Collection[int]
) -> set[int]:
    """Return the slots whose turn has begun, and is not over. A lost node holds nothing up."""
    key = ServiceKey(target.project, target.spec.name)
    held = context.assigned_tasks.get(key, {})
    busy = {
        slot.slot
        for slot, task in context.list_kept_tasks(key).items()
        if slot.slot not in held and not context.is_down(task.node_id)
    }
    begun = [
        item
        for items in held.values()
        for item in items
        if item.task.stop or not target.awaits_restart(item.task.service_revision)
        if not context.is_down(item.node_id)
    ]
    # As in an update, the first replica must survive if nothing else shows that it works.
    is_proven = any(_is_back(context, target, item, is_proven=False) for item in begun)
    busy |= {
        item.task.slot.slot
        for item in begun
        if not _is_back(context, target, item, is_proven=is_proven)
    }
    return busy.intersection(wanted)


def _is_back(
    context: PlanningContext, target: ServiceRecord, item: AssignedTask, *, is_proven: bool
) -> bool:
    """Return whether a restarted task serves or has done its work, so that the next may stop."""
    attempt, policy = context.latest_attempt(item), target.spec.update
    if attempt is None or item.task.stop:
        return False
    if not context.is_task_serving(item):
        has_ended = context.has_reported_final_exit(item)
        return attempt.is_asleep or (has_ended and attempt.state is AttemptState.COMPLETED)
    is_checked = attempt.health is Health.HEALTHY or bool(attempt.ports and attempt.ports.is_server)
    wait_s = max(policy.delay_s, 0.0 if is_proven or is_checked else policy.monitor_s)
    return not wait_s or has_elapsed(context, attempt.started_unix_s, wait_s)
