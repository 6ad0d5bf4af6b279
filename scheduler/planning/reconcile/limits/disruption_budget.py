"""Enforces a service's disruption budget during drains and rebalancing.

`unavailable_max` limits how many slots of a service are disrupted at once: those that do not serve,
for whatever reason, and those that are being moved. Without it a drain moves all slots at once,
since each replacement starts before the old task stops. The budget does not apply to failover from
nodes that are down or isolated.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask

__all__ = ["is_disrupted", "slots_over_budget"]


def slots_over_budget(
    context: PlanningContext,
    unavailable_max: int | None,
    wanted: Iterable[int],
    held: Mapping[int, list[AssignedTask]],
) -> frozenset[int]:
    """Return the slots that must not yet leave nodes that are being drained or rebalanced.

    Args:
        context: What the plan is made from.
        unavailable_max: The service's budget; None: it has none.
        wanted: Its slots.
        held: Its tasks by slot.
    """
    if unavailable_max is None:
        return frozenset()
    leaving: list[int] = []
    disturbed = 0
    for number in wanted:
        items = held.get(number, [])
        if is_disrupted(context, items):
            disturbed += 1
        elif any(
            context.is_drained(item.node_id) or item.task.task_id in context.departures_by_task
            for item in items
            if not item.task.stop
        ):
            leaving.append(number)
    return frozenset(sorted(leaving)[max(0, unavailable_max - disturbed) :])


def is_disrupted(context: PlanningContext, items: Iterable[AssignedTask]) -> bool:
    """Return whether a slot with these tasks does not serve, or is being moved."""
    live = [item for item in items if not item.task.stop]
    return len(live) != 1 or not context.is_task_serving(live[0])
