"""Finds the nodes that lack memory, or would after a drain."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from dray.cluster.memory import format_memory
from dray.model import NodeCondition, NodeUsage, RebalanceMode, ServiceKey
from dray.names import NodeId
from dray.scheduler.planning.placement import PlacementView, place, update_placement_view
from dray.scheduler.planning.placement.columns.arrays import np
from dray.scheduler.planning.placement.columns.room import MEMORY, RoomRule
from dray.scheduler.planning.placement.moves.balancing import build_replacement_group, is_movable
from dray.scheduler.planning.rebalance.moves import unmovable_services
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.snapshot import Snapshot

USED_SHARE_MIN: Final = 0.8  # below this, past peaks alone are no shortage
USEFUL_SHARE_MIN: Final = 0.1  # of the missing memory; a smaller service is no cause


class MemoryUser(NamedTuple):
    """A service on a node, with what one of its tasks has used there at most."""

    used_bytes: int
    service: ServiceKey
    is_movable: bool
    has_room_elsewhere: bool


@dataclass(frozen=True, slots=True)
class Shortage:
    """A node that is under memory pressure, or is nearly full and could not hold its tasks' peaks.

    Attributes:
        fault: What the node reports; empty: it is not under pressure yet.
        users: The services that need a relevant part of the missing memory, the largest first.
    """

    node_id: NodeId
    missing_bytes: int
    fault: str = ""
    users: tuple[MemoryUser, ...] = ()

    @property
    def waiting_service(self) -> ServiceKey | None:
        """The service that only a new node could take; None: a new node would not help."""
        movable = [user for user in self.users if user.is_movable]
        is_stuck = movable and not any(user.has_room_elsewhere for user in movable)
        return movable[0].service if is_stuck else None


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
    # Most nearly full nodes lack nothing, and that needs no view of the others.
    part = replace(snapshot, nodes={node_id: snapshot.nodes[node_id] for node_id in nearly_full})
    missing = {
        node.node_id: size
        for node in ClusterViewBuilder().current_view(part, observed).nodes
        if (size := max(-node.spare_memory_bytes, nearly_full[node.node_id].memory_missing_bytes))
        > 0
    }
    if not missing:
        return
    view = ClusterViewBuilder().current_view(snapshot, observed)
    unmovable = unmovable_services(snapshot, observed, lambda mode: mode is not RebalanceMode.OFF)
    room = np.where(view.accepts_new & ~view.is_under_pressure, view.room[:, MEMORY], 0).max()
    for node_id, missing_bytes in missing.items():
        node, usage = view.nodes[view.row_by_node_id[node_id]], nearly_full[node_id]
        sizes, users = _measure_services(snapshot, observed, node_id, usage), {}
        for tasks in node.running_tasks:
            size = sizes.get(tasks.service, 0) if usage.memory_fault else tasks.need.peak_bytes
            if tasks.count * size >= USEFUL_SHARE_MIN * missing_bytes:
                has_room = bool(max(size, tasks.need.memory_bytes) <= room)
                users[tasks.service] = MemoryUser(
                    size, tasks.service, is_movable(tasks, unmovable), has_room
                )
        yield Shortage(
            node_id, missing_bytes, usage.memory_fault, tuple(sorted(users.values(), reverse=True))
        )


def predict_drain_shortages(
    snapshot: Snapshot, observed: ObservedState, node_id: NodeId
) -> list[str]:
    """Return a warning for each node that a drain would give more than its memory holds."""
    if not snapshot.usage or node_id not in snapshot.nodes:
        return []
    view = ClusterViewBuilder().current_view(snapshot, observed)
    drained = view.nodes[view.row_by_node_id[node_id]]
    leaving = [tasks for tasks in drained.running_tasks if is_movable(tasks, frozenset())]
    peaks = {tasks.service: tasks.need.peak_bytes for tasks in leaving}
    view = update_placement_view(view, [replace(drained, is_schedulable=False, running_tasks=())])
    groups = [build_replacement_group(tasks, tasks.count, RoomRule.ANY) for tasks in leaving]
    added: Counter[NodeId] = Counter()
    for placed in place(view, groups).placed:
        added[placed.node_id] += peaks[placed.slot.service_key]
    return [
        f"{snapshot.nodes[target].name} lacks {format_memory(size)} of memory for the tasks of "
        f"{drained.name}, so containers may be killed there; add a node, or undo the drain with "
        f"`dray node activate {drained.name}`"
        for target, size in find_missing_memory(view, added).items()
    ]


def find_missing_memory(view: PlacementView, added: Mapping[NodeId, int]) -> dict[NodeId, int]:
    """Return the part of some added bytes that nodes would lack at their tasks' measured peaks."""
    spare = {key: max(0, view.nodes[view.row_by_node_id[key]].spare_memory_bytes) for key in added}
    return {key: size - spare[key] for key, size in added.items() if size > spare[key]}


def _measure_services(
    snapshot: Snapshot, observed: ObservedState, node_id: NodeId, usage: NodeUsage
) -> dict[ServiceKey, int]:
    """Return what the largest task of each service on a node uses, or used when it was killed."""
    killed = {kill.task_id: kill.used_bytes for kill in usage.memory_kills}
    assignment, sizes = snapshot.assignments.get(node_id), dict[ServiceKey, int]()
    for task in assignment.tasks if assignment else ():
        key, now = task.slot.service_key, observed.usage.get(task.task_id)
        sizes[key] = max(
            sizes.get(key, 0), now.needed_bytes if now else 0, killed.get(task.task_id, 0)
        )
    return sizes
