"""Finds the nodes that lack memory, for problems and for cluster autoscaling."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from dray.model import NodeCondition, RebalanceMode, ServiceKey
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import np
from dray.scheduler.planning.placement.columns.room import MEMORY
from dray.scheduler.planning.placement.moves.balancing import is_movable
from dray.scheduler.planning.rebalance.moves import unmovable_services
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.snapshot import Snapshot

USED_SHARE_MIN: Final = 0.8  # below this, past peaks alone are no shortage
USEFUL_SHARE_MIN: Final = 0.25  # of the missing memory; moving a smaller task is not worth it


@dataclass(frozen=True, slots=True)
class Shortage:
    """A node that is under memory pressure, or is nearly full and could not hold its tasks' peaks.

    Attributes:
        fault: What the node reports; empty: it is not under pressure yet.
        service: The one whose move would help most; None: no task uses enough.
        is_movable: Rebalancing may move that service.
        has_room_elsewhere: Another node has room for one of its tasks.
    """

    node_id: NodeId
    missing_bytes: int
    fault: str = ""
    service: ServiceKey | None = None
    is_movable: bool = False
    has_room_elsewhere: bool = False


def list_shortages(snapshot: Snapshot, observed: ObservedState) -> Iterator[Shortage]:
    """Yield the shortages of all ready nodes."""
    nearly_full = {
        node_id: usage
        for node_id, node in observed.nodes.items()
        if node_id in snapshot.nodes and node.condition is NodeCondition.READY
        if (usage := node.usage) and usage.memory_total_bytes
        if usage.memory_fault or usage.memory_bytes >= USED_SHARE_MIN * usage.memory_total_bytes
    }
    if not nearly_full:
        return
    view = ClusterViewBuilder().current_view(snapshot, observed)
    unmovable = unmovable_services(snapshot, observed, lambda mode: mode is not RebalanceMode.OFF)
    room = np.where(view.accepts_new & ~view.is_under_pressure, view.room[:, MEMORY], 0).max()
    for node_id, usage in nearly_full.items():
        node = view.nodes[view.row_by_node_id[node_id]]
        missing_bytes = max(-node.spare_memory_bytes, usage.memory_missing_bytes)
        if missing_bytes <= 0:
            continue
        options = [
            (is_movable(tasks, unmovable), bool(size <= room), size, tasks.service)
            for tasks in node.running_tasks
            if tasks.count * (size := tasks.need.memory_bytes) >= USEFUL_SHARE_MIN * missing_bytes
        ]
        can_move, has_room, _, service = max(options) if options else (False, False, 0, None)
        yield Shortage(node_id, missing_bytes, usage.memory_fault, service, can_move, has_room)
