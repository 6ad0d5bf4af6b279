"""Keeps a scale-down from stopping healthy replicas while the remaining ones do not serve.

Slots are numbered, so the highest ones go, whichever are healthy.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from dray.model import AttemptState
from dray.names import TaskId
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask

__all__ = ["surplus_tasks_to_keep"]


def surplus_tasks_to_keep(
    context: PlanningContext, wanted: Collection[int], held: Mapping[int, list[AssignedTask]]
) -> set[TaskId]:
    """Return the surplus tasks that keep running: one for each wanted slot that does not serve.

    A slot without a task gets none, since it may be waiting for the capacity of the surplus.
    """
    lacking = sum(_is_slot_unavailable(context, held.get(number, [])) for number in wanted)
    serving = [
        item.task.task_id
        for number in sorted(held)
        if number not in wanted
        for item in held[number]
        if not item.task.stop and context.is_task_serving(item)
    ]
    return set(serving[:lacking])


def _is_slot_unavailable(context: PlanningContext, items: list[AssignedTask]) -> bool:
    """Return whether a slot has tasks, of which none serves, sleeps or has completed."""
    live = [item for item in items if not item.task.stop]
    attempts = [attempt for item in live if (attempt := context.latest_attempt(item))]
    has_completed = any(attempt.state is AttemptState.COMPLETED for attempt in attempts)
    return bool(live) and not has_completed and not any(map(context.is_task_serving, live))
