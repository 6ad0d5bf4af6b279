"""Lets rebalancing move a service together with its replicated volumes.

Such a move is stored like any other, but the replication loop carries it out, and it is stop-first.
"""

from __future__ import annotations

import enum
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Final

from dray.model import ServiceKey
from dray.scheduler.planning.placement import ClusterView, update_cluster_view
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.replication.groups import VolumeGroup, list_groups
from dray.scheduler.store.core.records import TaskMove
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["CopyState", "find_copy_state", "list_services_with_movable_data", "mark_movable_data"]

COPY_TIMEOUT_S: Final = 6 * 3_600.0  # a first copy may be large, and a move waits for jobs


class CopyState(enum.Enum):
    """Where the data of a move is."""

    COPYING = enum.auto()
    ARRIVED = enum.auto()
    FAILED = enum.auto()


def list_services_with_movable_data(snapshot: Snapshot) -> set[ServiceKey]:
    """Return the services of one replica that run alone on healthy replicated volumes."""
    return {
        key
        for group in list_groups(snapshot)
        if len(group.running_services) == 1 and not (group.unreplicated_data or _has_problem(group))
        for key, spec in group.running_services.items()
        if spec.mode.replicas == 1
    }


def mark_movable_data(view: ClusterView, services: AbstractSet[ServiceKey]) -> ClusterView:
    """Return a view in which these services are not pinned; the given one stays valid."""
    changed = [
        replace(
            node,
            running_tasks=tuple(
                replace(tasks, can_move_with_data=tasks.service in services)
                for tasks in node.running_tasks
            ),
        )
        for node in (view.nodes if services else ())
        if any(tasks.service in services for tasks in node.running_tasks)
    ]
    return update_cluster_view(view, changed) if changed else view


def find_copy_state(context: PlanningContext, move: TaskMove) -> CopyState:
    """Return how far the data of a move is; the replication loop stores a failure as a problem."""
    groups = list_groups(context.snapshot)
    group = next((g for g in groups if move.slot.service_key in g.services), None)
    if group is not None and group.node_id == move.to_node:
        return CopyState.ARRIVED
    if group is None or group.node_id != move.from_node or _has_problem(group):
        return CopyState.FAILED
    is_late = abs(context.now_unix_s - move.since_unix_s) >= COPY_TIMEOUT_S
    return CopyState.FAILED if is_late or context.is_down(move.from_node) else CopyState.COPYING


def _has_problem(group: VolumeGroup) -> bool:
    return any(volume.state.problem for volume in group.volumes)
