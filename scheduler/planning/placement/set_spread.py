"""Places each member of a set on the node with the fewest members, then in the zone with fewest.

A member's first node gets its data and keeps it, so this outweighs packing and prices.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.request import TaskGroup
from dray.scheduler.planning.placement.fill import GroupPlacement, place_group, zone_by_node
from dray.scheduler.planning.placement.placement_state import PlacementState
from dray.scheduler.planning.placement.project_nodes import place_with_project
from dray.scheduler.planning.placement.result import NodeChoice


def place_apart(state: PlacementState, group: TaskGroup) -> GroupPlacement:
    """Place as many tasks of a group as fit, away from its peers if it has any."""
    if not group.peers or group.pinned_to is not None:
        return place_with_project(state, group)
    request, counts = state.request_for(group), _count_members(state, group)
    has_preferences = group.spec.placement.spread_over or request.affinities
    zones = None if has_preferences else zone_by_node(state)
    result = GroupPlacement([], [])
    for slot in group.slots:
        crowding = counts * (counts.sum() + 1)
        if zones is not None:
            crowding += np.bincount(zones, counts).astype(np.int64)[zones]
        for level in np.unique(crowding):
            with state.restrict_to_nodes(request, crowding == level):
                placed = place_group(state, replace(group, slots=(slot,)))
            if placed.node_rows:
                break
        else:
            break
        counts[placed.node_rows] += 1
        result.choices.append(NodeChoice.SET)
        result.node_rows.extend(placed.node_rows)
        result.gpu_indices.extend(placed.gpu_indices)
    return result


def _count_members(state: PlacementState, group: TaskGroup) -> NDArray[np.int64]:
    """Return the members on each node, including those placed in this round: int64[n_nodes]."""
    rows = state.view.row_by_node_id
    counts = np.zeros(len(state.view.nodes), dtype=np.int64)
    for peer in group.peers:
        by_row = Counter(state.replica_counts[peer.service])
        if peer.service == group.service:
            by_row -= Counter(rows[node] for node in group.leaving_task_nodes if node in rows)
        by_row |= Counter(rows[node] for node in peer.data_nodes if node in rows)
        for service in peer.companions:
            by_row |= Counter(row for row, count in state.replica_counts[service].items() if count)
        for row, count in by_row.items():
            counts[row] += count
    return counts
