"""Chooses the node for new unreplicated data, which cannot move cheaply afterwards.

A project is down when any node with its data is. So its data stays together while there is room,
and apart from the data of other projects.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from dray.scheduler.planning.placement.columns.arrays import np
from dray.scheduler.planning.placement.columns.request import Scoring, TaskGroup
from dray.scheduler.planning.placement.columns.room import RoomRule
from dray.scheduler.planning.placement.fill import GroupPlacement, place_group
from dray.scheduler.planning.placement.placement_state import PlacementState
from dray.scheduler.planning.placement.result import NodeChoice


def place_with_project_data(state: PlacementState, group: TaskGroup) -> GroupPlacement:
    """Place as many tasks of a group as fit; a single one that creates data, by that rule."""
    if group.data_nodes is None or group.pinned_to is not None or len(group.slots) > 1:
        return place_group(state, group)
    request, view = state.request_for(group), state.view
    has_own_rules = request.affinities or group.spec.placement.spread_over
    is_one_of_many = group.replicas_wanted > 1 and group.colocation_group is None
    if request.scoring is not Scoring.PRICE_AND_LOAD or has_own_rules or is_one_of_many:
        return place_group(state, group)
    data_rows = _get_data_rows(state, group)
    levels = view.attributes.price_ranks(view.rules.price_label) * (len(data_rows) + 1)
    np.add.at(levels, [row for rows in data_rows.values() for row in rows], 1)
    levels[list(data_rows.get(group.service.project, ()))] = -1
    for level in np.unique(levels):
        with state.restrict_to_nodes(request, levels == level):
            placed = place_group(state, replace(group, room_rule=RoomRule.MEMORY))
        if placed.node_rows:
            choice = NodeChoice.PROJECT_DATA if level < 0 else NodeChoice.NEW_DATA
            return replace(placed, choices=[choice])
    return place_group(state, group)


def record_new_data(state: PlacementState, group: TaskGroup, rows: Iterable[int]) -> None:
    """Note where a placed group creates data, for the later groups of the round."""
    if group.data_nodes is not None:
        _get_data_rows(state, group).setdefault(group.service.project, set()).update(rows)


def _get_data_rows(state: PlacementState, group: TaskGroup) -> dict[str, set[int]]:
    if state.data_rows is None:
        rows = state.view.row_by_node_id
        state.data_rows = {
            project: {rows[node_id] for node_id in nodes if node_id in rows}
            for project, nodes in (group.data_nodes or {}).items()
        }
    return state.data_rows
