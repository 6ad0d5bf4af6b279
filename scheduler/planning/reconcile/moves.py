"""Translates stored rebalancing moves into the tasks that must leave their nodes.

`planning/rebalance` chooses and stores the moves. Here each named task leaves its node as in a
drain, within the same disruption budget, for the move's target node. If its replacement does not
run, the replacement is stopped instead.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from dray.model import ServiceKey, SlotKey
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile.actions import ActionReason
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.records import MovesRecord

__all__ = ["TaskDeparture", "leaving_tasks", "moving_slots"]


@dataclass(frozen=True, slots=True)
class TaskDeparture:
    """Why a task leaves its node, and where its successor goes; None: it gets none."""

    reason: ActionReason
    to_node: NodeId | None = None


def moving_slots(moves: MovesRecord | None) -> list[SlotKey]:
    """Return the slots whose tasks are being moved."""
    return [move.slot for move in moves.run.moves] if moves and moves.run else []


def leaving_tasks(
    moves: MovesRecord | None,
    held: Mapping[ServiceKey, Mapping[int, list[AssignedTask]]],
    has_ended: Callable[[AssignedTask], bool],
) -> dict[TaskId, TaskDeparture]:
    """Return the tasks that leave their nodes.

    Args:
        moves: The moves as stored, or None.
        held: The assigned tasks.
        has_ended: Returns whether a task is over.
    """
    leaving: dict[TaskId, TaskDeparture] = {}
    for move in moves.run.moves if moves and moves.run else ():
        if move.is_with_data:
            continue
        items = held.get(move.slot.service_key, {}).get(move.slot.slot, ())
        live = [item for item in items if not item.task.stop]
        if not any(item.task.task_id == move.task_id and not has_ended(item) for item in live):
            continue
        if move.is_given_up:
            others = (item.task.task_id for item in live if item.task.task_id != move.task_id)
            leaving.update(dict.fromkeys(others, TaskDeparture(ActionReason.MOVE_FAILED)))
        else:
            leaving[move.task_id] = TaskDeparture(ActionReason.REBALANCED, move.to_node)
    return leaving
