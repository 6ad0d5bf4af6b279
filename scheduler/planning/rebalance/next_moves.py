"""Chooses the next rebalancing moves: a few at a time, within each service's disruption budget.

They are planned from the cluster as it will be when the moves in progress are done. So each is
still worthwhile when it starts, whatever has changed since the run began.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.model import Assignment, ServiceKey, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement import Move
from dray.scheduler.planning.rebalance.candidates import plan_allowed_moves
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.limits.disruption_budget import is_disrupted
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.records import MovesRun, TaskMove
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RebalanceGoal

__all__ = [
    "CONCURRENT_MOVES_MAX",
    "add_next_moves",
    "live_tasks_of_slot",
    "snapshot_after_moves",
]

CONCURRENT_MOVES_MAX: Final = 8
"""The maximum number of moves in progress."""

PLANNED_MOVES_MAX: Final = 4 * CONCURRENT_MOVES_MAX
"""Moves that are planned to choose from: some have to wait for a budget."""

_DEFAULT_DISRUPTION_BUDGET_DIVISOR: Final = 4
"""Without a budget, a quarter of a service's tasks move at a time; moves are start-first."""


def add_next_moves(
    context: PlanningContext, node_columns: ClusterViewBuilder, run: MovesRun
) -> tuple[MovesRun, bool]:
    """Return a run with the moves that may begin now, and whether others wait for a budget.

    Args:
        context: What is stored and reported.
        node_columns: Keeps the nodes' columns from one call to the next; changed.
        run: The run.
    """
    free = min(CONCURRENT_MOVES_MAX - len(run.moves), run.moves_left)
    if free <= 0 or any(move.is_with_data for move in run.moves):
        return run, False
    snapshot = context.snapshot
    view = node_columns.current_view(snapshot_after_moves(snapshot, run.moves), context.observed)
    is_even = run.goal is RebalanceGoal.EVEN
    budget_moves = min(run.moves_left, PLANNED_MOVES_MAX) if is_even else run.moves_left
    allowed = plan_allowed_moves(snapshot, context.observed, view, run.goal, budget_moves, run)
    planned: Sequence[Move] = allowed.plan.moves
    if not is_even:  # one node after the other becomes empty
        sizes = Counter(move.from_node for move in planned)
        planned = sorted(
            planned, key=lambda candidate: (sizes[candidate.from_node], candidate.from_node)
        )
    chosen: list[TaskMove] = []
    disturbed: dict[ServiceKey, frozenset[SlotKey]] = {}
    for move in planned:
        if len(chosen) == free:
            break
        if move.service not in disturbed:  # cached: slow for a large service
            disturbed[move.service] = _disrupted_slots(context, move.service)
        next_move = _start_move_within_budget(
            context, (*run.moves, *chosen), move, disturbed[move.service]
        )
        if next_move is not None and move.service not in allowed.with_data:
            chosen.append(next_move)
        elif next_move is not None and not (run.moves or chosen):
            # Alone: while its task is stopped, nothing reserves the capacity that it needs.
            chosen.append(replace(next_move, is_with_data=True))
            break
    run = replace(run, moves=(*run.moves, *chosen), moves_left=run.moves_left - len(chosen))
    return run, len(chosen) < len(planned)


def live_tasks_of_slot(context: PlanningContext, slot: SlotKey) -> list[AssignedTask]:
    """Return the tasks of a slot that are not told to stop."""
    items = context.assigned_tasks.get(slot.service_key, {}).get(slot.slot, ())
    return [item for item in items if not item.task.stop]


def _slots_highest_first(context: PlanningContext, service: ServiceKey) -> list[SlotKey]:
    """Return the slots of a service, the highest first, as plans name them."""
    record = context.snapshot.services.get(service)
    numbers = range(0 if record is None else record.spec.mode.replicas, 0, -1)
    return [SlotKey(service.project, service.service, number) for number in numbers]


def _disrupted_slots(context: PlanningContext, service: ServiceKey) -> frozenset[SlotKey]:
    """Return the slots of a service that do not serve, or are being moved."""
    slots = _slots_highest_first(context, service)
    return frozenset(
        slot for slot in slots if is_disrupted(context, live_tasks_of_slot(context, slot))
    )


def _start_move_within_budget(
    context: PlanningContext,
    in_progress: Sequence[TaskMove],
    move: Move,
    disturbed: frozenset[SlotKey],
) -> TaskMove | None:
    """Return the move of one task; None: its service has no budget for it now.

    Nothing goes to a node that others are leaving: their capacity is free only later.
    """
    slots = _slots_highest_first(context, move.service)
    if not slots or any(other.from_node == move.to_node for other in in_progress):
        return None
    target = context.snapshot.assignments.get(move.to_node)
    if target is not None and any(task.stop for task in target.tasks):
        return None
    busy = disturbed | {
        other.slot for other in in_progress if other.slot.service_key == move.service
    }
    budget = context.snapshot.services[move.service].spec.dray.unavailable_max
    if len(busy) >= (
        math.ceil(len(slots) / _DEFAULT_DISRUPTION_BUDGET_DIVISOR) if budget is None else budget
    ):
        return None
    for slot in slots:
        if (
            slot not in busy
            and (item := live_tasks_of_slot(context, slot)[0]).node_id == move.from_node
        ):
            now_unix_s = context.now_unix_s
            return TaskMove(slot, item.task.task_id, move.from_node, move.to_node, now_unix_s)
    return None


def snapshot_after_moves(snapshot: Snapshot, moves: Sequence[TaskMove] = ()) -> Snapshot:
    """Return the store as it will be when these moves are done and stopping tasks have exited."""
    assignments = dict(snapshot.assignments)
    for node_id, assignment in snapshot.assignments.items():
        remaining = tuple(task for task in assignment.tasks if not task.stop)
        if len(remaining) < len(assignment.tasks):  # an unchanged one keeps its cached columns
            assignments[node_id] = replace(assignment, tasks=remaining)
    for move in moves:
        source = assignments.get(move.from_node)
        tasks = () if source is None else source.tasks
        old = next((task for task in tasks if task.task_id == move.task_id), None)
        if source is None or old is None or move.is_given_up:
            continue
        left = tuple(task for task in tasks if task is not old)
        assignments[move.from_node] = replace(source, tasks=left)
        target = assignments.get(move.to_node) or _empty_assignment(source, move.to_node)
        if all(task.slot != move.slot for task in target.tasks):  # its successor is not there yet
            target = replace(target, tasks=(*target.tasks, old))
        assignments[move.to_node] = target
    return replace(snapshot, assignments=assignments)


def _empty_assignment(like: Assignment, node_id: NodeId) -> Assignment:
    return replace(like, node_id=node_id, tasks=(), specs=())
