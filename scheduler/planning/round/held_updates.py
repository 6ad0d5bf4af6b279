"""Holds back a stop-first update whose new task would have no node.

Otherwise a mistyped constraint, a reservation that is too large, or a volume on a drained node
would stop a healthy task for a successor that never starts. The slot is reported as unplaced, and
its update continues when a node can take it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace

from dray.model import JOB_KINDS, AffinityTarget, ServiceSpec, UpdateOrder
from dray.names import NodeId, TaskId
from dray.scheduler.planning.placement import UnplacedSlots, place, update_cluster_view
from dray.scheduler.planning.reconcile import MoveTask, ObservedState, Plan, StopTask
from dray.scheduler.planning.reconcile.actions import UPDATE_REASONS
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder, build_task_groups
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["hold_unplaceable_updates"]


def hold_unplaceable_updates(
    snapshot: Snapshot, observed: ObservedState, node_columns: ClusterViewBuilder, plan: Plan
) -> tuple[Plan, tuple[UnplacedSlots, ...]]:
    """Return the plan without the stops of such updates, and why their slots have no node.

    A trial placement decides, on the nodes as they will be when all these old tasks have exited.
    An old task that is not healthy stays too: its node restarts it, and nothing else could run.
    """
    moves = {move.slot: move for move in _stop_first_updates(plan)}
    groups = [
        replace(group, gang_name="", colocation_group=None)
        for group in build_task_groups(snapshot, moves.values())
        if group.spec.mode.kind not in JOB_KINDS and not _requires_colocation(group.spec)
    ]
    if not groups:
        return plan, ()
    leaving: defaultdict[NodeId, set[TaskId]] = defaultdict(set)
    for move in moves.values():
        leaving[move.old_node_id].add(move.old_task_id)
    view = node_columns.current_view(snapshot, observed)
    nodes = [node_columns.node_without_tasks(snapshot, *entry) for entry in leaving.items()]
    trial = place(update_cluster_view(view, [node for node in nodes if node is not None]), groups)
    evicting = {eviction.slot.service_key for eviction in trial.evictions}
    unplaced = tuple(
        group for group in trial.unplaced if group.slots[0].service_key not in evicting
    )
    held = {moves[slot].old_task_id for group in unplaced for slot in group.slots}
    actions = tuple(
        action
        for action in plan.actions
        if (action.old_task_id if isinstance(action, MoveTask) else action.task_id) not in held
    )
    return replace(plan, actions=actions), unplaced


def _stop_first_updates(plan: Plan) -> Iterator[MoveTask]:
    for action in plan.actions:
        move = action.next_move if isinstance(action, StopTask) else action
        if not isinstance(move, MoveTask):
            continue
        if move.order is UpdateOrder.STOP_FIRST and move.reason in UPDATE_REASONS:
            yield move


def _requires_colocation(spec: ServiceSpec) -> bool:
    """Return whether a service must run beside others, which the trial may have taken away."""
    return bool(spec.task.lenders) or any(
        rule.target is AffinityTarget.SERVICE and rule.required and not rule.anti
        for rule in spec.dray.affinities
    )
