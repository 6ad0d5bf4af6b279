"""Sorts the task groups of a round into the order in which they are placed."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Final, TypeAlias

from dray.model import AffinityTarget, ResourceReservations, ServiceKey
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import (
    UNLIMITED,
    PlacementView,
    reservation_row,
)
from dray.scheduler.planning.placement.columns.request import TaskGroup
from dray.scheduler.planning.placement.needs import estimate_need
from dray.scheduler.planning.placement.node import TASK_COUNT_COLUMN

AFFINITY_DEPTH_MAX: Final = 16
"""Limit of the length of a chain of affinities that is followed."""

_NO_RESERVATIONS: Final = ResourceReservations()
_SortKey: TypeAlias = tuple[int, int, float, bool, int]
_SortPosition: TypeAlias = tuple[_SortKey, int]


def placement_order(view: PlacementView, groups: Sequence[TaskGroup]) -> list[int]:
    """Return the indices of the groups in the order in which they are placed.

    Higher priority first; then a service before those with a required affinity to it; then the
    largest reservations, measured against an average node. Unreserved tasks with data come before
    the others, then the largest needs; then input order. The groups of a gang, or of a co-location
    group, stay together at the position of their first member. So do the members of a project's
    group, so that no other project takes the room that was planned for them.
    """
    if len(groups) <= 1:
        return list(range(len(groups)))
    depths = _affinity_chain_depths(groups)
    average = _average_capacity(view)
    keys: list[_SortKey] = [
        (
            -group.spec.dray.priority,
            depths.get(group.service, 0),
            -_task_size_relative_to_node(view, group, average),
            *_order_unreserved(group),
        )
        for group in groups
    ]
    positions = list(zip(keys, range(len(groups)), strict=True))
    if any(group.project_tie for group in groups):
        positions = _keep_projects_together(groups, positions)
    colocated = _share_position_by_name(
        positions, ["" if g.colocation_group is None else g.colocation_group.name for g in groups]
    )
    in_gang = _share_position_by_name(colocated, [group.gang_name for group in groups])
    return sorted(
        range(len(groups)), key=lambda index: (in_gang[index], colocated[index], positions[index])
    )


def _keep_projects_together(
    groups: Sequence[TaskGroup], positions: list[_SortPosition]
) -> list[_SortPosition]:
    """Return positions in which a project's members count as one task with their summed needs.

    Members with different priorities, affinities or reservations keep the order that these give.
    """
    units: dict[object, list[int]] = {}
    for key, index in sorted(positions):
        tie = groups[index].project_tie
        units.setdefault((tie, key[:3]) if tie else index, []).append(index)
    result, turns = list(positions), count()
    for unit in units.values():
        priority, depth, size, is_free, _ = positions[unit[0]][0]
        need = sum([positions[index][0][-1] for index in unit])
        for index in unit:
            result[index] = (priority, depth, size, is_free, need), next(turns)
    return result


def _order_unreserved(group: TaskGroup) -> tuple[bool, int]:
    if group.spec.task.reservations.memory_bytes:
        return False, 0
    is_free = group.data_nodes is None and group.pinned_to is None
    return is_free, -(group.need or estimate_need(group.spec)).memory_bytes


def _share_position_by_name(places: list[_SortPosition], names: list[str]) -> list[_SortPosition]:
    """Give all entries with the same non-empty name the position of the first of them."""
    first: dict[str, _SortPosition] = {}
    for place, name in zip(places, names, strict=True):
        if name:
            first[name] = min(first.get(name, place), place)
    return [first.get(name, place) for place, name in zip(places, names, strict=True)]


def _affinity_chain_depths(groups: Sequence[TaskGroup]) -> dict[ServiceKey, int]:
    """Return the length of the chain of services that each must be near to; a cycle is cut."""
    wanted = {group.service: _affinity_targets(group) for group in groups}
    chained = {service: targets & wanted.keys() - {service} for service, targets in wanted.items()}
    depths = dict.fromkeys((service for service, targets in chained.items() if targets), 1)
    for _ in range(AFFINITY_DEPTH_MAX):
        deeper = {
            service: 1 + max(depths.get(other, 0) for other in chained[service])
            for service in depths
        }
        if deeper == depths:
            break
        depths = deeper
    return depths


def _affinity_targets(group: TaskGroup) -> set[ServiceKey]:
    """Return the services that the group names as those that it must be near to."""
    spec = group.spec
    names = [
        rule.key
        for rule in spec.dray.affinities
        if rule.required and not rule.anti and rule.target is AffinityTarget.SERVICE
    ]
    names += spec.task.lenders
    project = group.service.project
    return {
        ServiceKey(*name.split("/", 1)) if "/" in name else ServiceKey(project, name)
        for name in names
    }


def _average_capacity(view: PlacementView) -> NDArray[np.float64]:
    """Return the capacity of an average node, float64[n_resources]; infinite if not limited."""
    if not len(view.nodes):
        return np.ones(len(view.resource_names))
    cached = view.attributes.cached_values.get("average")
    if cached is not None and cached[0] is view.capacity:
        known: NDArray[np.float64] = cached[1]
        return known
    limited = np.where(view.capacity == UNLIMITED, np.inf, view.capacity.astype(np.float64))
    average: NDArray[np.float64] = limited.mean(axis=0)
    average[average <= 0] = np.inf
    average[TASK_COUNT_COLUMN] = np.inf
    view.attributes.cache_value("average", (view.capacity, average))
    return average


def _task_size_relative_to_node(
    view: PlacementView, group: TaskGroup, average: NDArray[np.float64]
) -> float:
    """Return the size of a task: its largest share of an average node, and GPUs above all else."""
    reservations = group.spec.task.reservations
    if reservations == _NO_RESERVATIONS:
        return 0.0
    share = float((reservation_row(reservations, view.resource_names) / average).max())
    gpu = reservations.gpu
    return share if gpu is None else share + gpu.count * gpu.millis_per_gpu
