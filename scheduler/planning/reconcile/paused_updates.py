"""Keeps a paused update from starting its failed revision again when a task has to move.

A failed task stays where it is, for its logs and in case it recovers. Once a task of its slot must
leave its node, the slot returns to the revision that serves. Otherwise the replacement would fail
too, and a drain would wait for it forever.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from dray.model import ServiceKey, ServiceRevision
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.slots import must_leave_node
from dray.scheduler.planning.rollout import RolloutStep, SlotRolloutStatus
from dray.views import RolloutState

__all__ = ["RevisionFallback", "find_revision_fallback"]


@dataclass(slots=True)
class RevisionFallback:
    """The slots that return to an earlier revision.

    Attributes:
        revision_by_slot: That revision, by slot.
        failed_tasks: Their failed tasks that end now, because the slot has an earlier task as well.
    """

    revision_by_slot: dict[int, ServiceRevision] = field(default_factory=dict)
    failed_tasks: list[AssignedTask] = field(default_factory=list)

    def without_failed_tasks(
        self, held: Mapping[int, list[AssignedTask]]
    ) -> Mapping[int, list[AssignedTask]]:
        """Return a service's tasks by slot, except for those that end now."""
        if not self.failed_tasks:
            return held
        ending = {item.task.task_id for item in self.failed_tasks}
        return {
            number: [item for item in items if item.task.task_id not in ending]
            for number, items in held.items()
        }


def find_revision_fallback(
    context: PlanningContext,
    key: ServiceKey,
    step: RolloutStep,
    views: Mapping[int, SlotRolloutStatus],
) -> RevisionFallback:
    """Return the slots of a paused update that must not get another task of its target."""
    fallback = RevisionFallback()
    if step.verdict is None or step.verdict.state is not RolloutState.PAUSED:
        return fallback
    live = {
        number: [item for item in items if not item.task.stop]
        for number, items in context.assigned_tasks.get(key, {}).items()
        if number in views
    }
    earlier = (
        item.task.service_revision
        for items in live.values()
        for item in items
        if context.is_task_serving(item)
        and not context.matches_revision(item, step.target_service_revision)
    )
    serving = max(earlier, default=None)
    failed_slots = frozenset(step.verdict.failed_slots)
    for number, items in live.items():
        view = views[number]
        revision = view.old_revision or (serving if number in failed_slots else None)
        new = [
            item for item in items if context.matches_revision(item, step.target_service_revision)
        ]
        if revision is None or view.is_new_task_healthy or not new:
            continue
        is_known = context.snapshot.service_revision(key, revision) is not None
        if is_known and any(must_leave_node(context, item) for item in items):
            fallback.revision_by_slot[number] = revision
            fallback.failed_tasks += new if view.old_revision is not None else ()
    return fallback
