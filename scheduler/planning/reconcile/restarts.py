"""Stops the tasks that a restart in place has yet to reach; `kept_tasks` starts them again."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from dray.model import ServiceKey, ServiceRecord
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile.actions import Action, ActionReason
from dray.scheduler.planning.reconcile.dependencies import unmet_dependency_for_restart
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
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
    stops: list[Action] = []
    if not target.restarted_revision:
        return [], []
    key = ServiceKey(target.project, target.spec.name)
    changing = {action.slot.slot for action in planned}
    for number, (item, *others) in context.assigned_tasks.get(key, {}).items():
        is_due = target.awaits_restart(item.task.service_revision) and number in wanted
        if not is_due or others or number in changing or item.task.stop:
            continue
        if wait := unmet_dependency_for_restart(context, target):
            return [], [wait]
        if context.has_current_reports(item.node_id) and context.matches_revision(
            item, target.revision
        ):
            stops += stop_or_forget_tasks(
                context, [item], ActionReason.RESTARTED, is_singleton=target.spec.dray.singleton
            )
    return stops, []
