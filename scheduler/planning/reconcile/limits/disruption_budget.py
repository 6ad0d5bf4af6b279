"""The disruption budget of a service: which slots may leave their nodes for planned work now.

`unavailable_max` limits the slots of a service that are disturbed at once: those that do not serve,
for whatever reason, and those that are being moved. Without it a drain moves all of them, since the
successor of each runs before it ends. Nodes that are down or isolated are not planned work.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dray.scheduler.planning.reconcile.inputs.situation import Situation
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask

__all__ = ["held_back", "is_disturbed"]


def held_back(
    situation: Situation,
    unavailable_max: int | None,
    wanted: Iterable[int],
    held: Mapping[int, list[AssignedTask]],
) -> frozenset[int]:
    """Return the slots that must stay on nodes that are being drained or evened out.

    Args:
        situation: What the plan is made from.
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
        if is_disturbed(situation, items):
            disturbed += 1
        elif any(
            situation.is_drained(item.node_id) or item.task.task_id in situation.leaving
            for item in items
            if not item.task.stop
        ):
            leaving.append(number)
    return frozenset(sorted(leaving)[max(0, unavailable_max - disturbed) :])


def is_disturbed(situation: Situation, items: Iterable[AssignedTask]) -> bool:
    """Return whether a slot with these tasks does not serve, or is being moved."""
    live = [item for item in items if not item.task.stop]
    return len(live) != 1 or not situation.serves(live[0])
