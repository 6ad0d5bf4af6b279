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
from dray.scheduler.planning.rollout import RolloutStep, SlotView
from dray.views import RolloutState

__all__ = ["Fallback", "find_fallback"]


@dataclass(slots=True)
class Fallback:
    """The slots that return to an earlier revision.

    Attributes:
        revisions: That revision, by slot.
        failed: Their failed tasks that end now, because the slot has an earlier task as well.
    """

    revisions: dict[int, ServiceRevision] = field(default_factory=dict)
    failed: list[AssignedTask] = field(default_factory=list)

    def without_failed(
        self, held: Mapping[int, list[AssignedTask]]
    ) -> Mapping[int, list[AssignedTask]]:
        """Return a service's tasks by slot, except for those that end now."""
        if not self.failed:
            return held
        ending = {item.task.task_id for item in self.failed}
        return {
            number: [item for item in items if item.task.task_id not in ending]
            for number, items in held.items()
        }


def find_fallback(
    context: PlanningContext, key: ServiceKey, step: RolloutStep, views: Mapping[int, SlotView]
) -> Fallback:
    """Return the slots of a paused update that must not get another task of its target."""
    fallback = Fallback()
    if step.verdict is None or step.verdict.state is not RolloutState.PAUSED:
        return fallback
    live = {
        number: [item for item in items if not item.task.stop]
        for number, items in context.held.get(key, {}).items()
        if number in views
    }
    earlier = (
        item.task.service_revision
        for items in live.values()
        for item in items
        if context.serves(item) and not context.matches_revision(item, step.target)
    )
    serving = max(earlier, default=None)
    failed_slots = frozenset(step.verdict.failed_slots)
    for number, items in live.items():
        view = views[number]
        revision = view.old or (serving if number in failed_slots else None)
        new = [item for item in items if context.matches_revision(item, step.target)]
        if revision is None or view.is_well or not new:
            continue
        is_known = context.snapshot.service_revision(key, revision) is not None
        if is_known and any(must_leave_node(context, item) for item in items):
            fallback.revisions[number] = revision
            fallback.failed += new if view.old is not None else ()
    return fallback
