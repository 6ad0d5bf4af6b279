"""Drops rebalancing moves that do not fit, so they never preempt other tasks.

The task to be moved is already running. If its replacement does not fit, it simply stays: it is not
reported as pending, and no lower-priority task is evicted for it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from dray.scheduler.planning.placement import PlacementResult
from dray.scheduler.planning.reconcile import Action, ActionReason

__all__ = ["drop_unplaced_rebalancing_moves"]


def drop_unplaced_rebalancing_moves(
    placement: PlacementResult, actions: Iterable[Action]
) -> PlacementResult:
    """Return the placement without the unplaced slots and evictions of rebalancing moves.

    Args:
        placement: The result of placement.
        actions: The actions that it was made for.
    """
    moving = {action.slot for action in actions if action.reason is ActionReason.REBALANCED}
    if not moving or not placement.unplaced:
        return placement
    unplaced = []
    for group in placement.unplaced:
        slots = tuple(slot for slot in group.slots if slot not in moving)
        if slots:
            unplaced.append(replace(group, slots=slots))
    evictions = tuple(eviction for eviction in placement.evictions if eviction.slot not in moving)
    return replace(placement, unplaced=tuple(unplaced), evictions=evictions)
