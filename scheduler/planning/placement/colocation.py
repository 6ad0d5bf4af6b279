"""Chooses one node for a co-location group: all tasks whose services share local volumes.

The first tasks decide permanently where the volumes live. So this looks for a node that fits all
tasks, else half as many of each service, and so on down to one of each. If none fits now, but one
would with less load, as many services as fit start there and the others wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.model import GPU_MILLIS_WHOLE, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.request import TaskGroup, TaskRequest
from dray.scheduler.planning.placement.conditions import (
    evaluate_affinities,
    has_anti_affinity_to,
    host_port_capacity,
    host_ports_fit_on_one_node,
)
from dray.scheduler.planning.placement.fill import place_group
from dray.scheduler.planning.placement.order import placement_order
from dray.scheduler.planning.placement.placement_state import INFEASIBLE_RANK, PlacementState
from dray.scheduler.planning.placement.set_spread import place_apart

NODES_TRIED_MAX: Final = 32
"""Nodes tried per task count, when resource sums cannot show whether all tasks fit."""


@dataclass(frozen=True, slots=True)
class ColocationTarget:
    """The node chosen for a co-location group.

    Attributes:
        node_id: The node that takes its tasks, or as many as fit; None: there is none now.
        large_enough_nodes: Nodes that could take one task of each service if they were empty:
            bool[n_nodes]. If there are none, each task is placed separately.
    """

    node_id: NodeId | None
    large_enough_nodes: NDArray[np.bool_]


def choose_colocation_target(placement_state: PlacementState, group: TaskGroup) -> ColocationTarget:
    """Return the node for the co-location group that a task group belongs to.

    Args:
        placement_state: The cluster at the group's turn; unchanged when this returns.
        group: The first of its task groups to be placed.
    """
    colocation = group.colocation_group
    assert colocation is not None
    members = [
        TaskGroup(
            service,
            spec,
            tuple(SlotKey(service.project, service.service, n + 1) for n in range(count)),
            count,
            project_policy=group.project_policy,
        )
        for service, spec, count in colocation.tasks
    ]
    members = [members[index] for index in placement_order(placement_state.view, members)]
    among = colocation.allowed_nodes
    possible = (
        np.ones(len(placement_state.view.nodes), np.bool_)
        if among is None
        else placement_state.node_mask(among)
    )
    large = _large_enough_nodes(placement_state, members) & possible
    if colocation.data_node_id is not None:
        row = placement_state.view.row_by_node_id.get(colocation.data_node_id)
        is_large = row is not None and bool(large[row])
        return (
            ColocationTarget(colocation.data_node_id, large)
            if is_large
            else ColocationTarget(None, np.zeros_like(large))
        )
    node_id = _node_with_capacity(placement_state, group, members, possible)
    if node_id is None and len(members) == 1:  # any node with room for one is as good
        return ColocationTarget(None, np.zeros_like(large))
    return ColocationTarget(
        node_id or _node_fitting_most_services(placement_state, group, members, large), large
    )


def best_node_among(
    placement_state: PlacementState, group: TaskGroup, allowed: NDArray[np.bool_]
) -> NodeId | None:
    """Return the node that the first task of a group would get among these, or None."""
    if not allowed.any():
        return None
    mark = len(placement_state.allocations)
    with placement_state.restrict_to_nodes(placement_state.request_for(group), allowed):
        rows = place_apart(placement_state, replace(group, slots=group.slots[:1])).node_rows
    placement_state.undo_allocations_since(mark)
    return placement_state.view.nodes[rows[0]].node_id if rows else None


def _large_enough_nodes(
    placement_state: PlacementState, members: Sequence[TaskGroup]
) -> NDArray[np.bool_]:
    """Return the nodes that, if empty, could take one task of each member: bool[n_nodes].

    A node that has not reported its capacity yet counts as large enough.
    """
    view = placement_state.view
    asks = [placement_state.request_for(member) for member in members]
    uses = [use for request in asks for use in request.required_host_ports]
    if not host_ports_fit_on_one_node(uses) or any(
        has_anti_affinity_to(one, other) for one in members for other in members
    ):
        return np.zeros(len(view.nodes), dtype=np.bool_)
    devices = (view.gpu_free >= 0).sum(axis=1) * GPU_MILLIS_WHOLE
    asked = sum(
        request.gpu.count * request.gpu.millis_per_gpu
        for request in asks
        if request.gpu is not None
    )
    is_large = _nodes_with_enough_resources(view.capacity, _total_demand(asks, [1] * len(asks))) & (
        devices >= asked
    )
    is_large |= np.logical_and.reduce(view.capacity[:, :2] == 0, axis=1)
    large: NDArray[np.bool_] = _eligible_nodes(placement_state, asks) & is_large
    return large


def _node_fitting_most_services(
    placement_state: PlacementState,
    group: TaskGroup,
    members: Sequence[TaskGroup],
    large: NDArray[np.bool_],
) -> NodeId | None:
    """Return the large node with room for one task each of the most members, or None.

    The group whose turn it is comes first, then the others in their order.
    """
    ordered = sorted(members, key=lambda member: member.service != group.service)
    ones = [replace(member, slots=member.slots[:1]) for member in ordered]
    best, low, high = None, 0, len(ones) - 1 if large.any() else 0
    while low < high:
        middle = (low + high + 1) // 2
        node_id = _node_with_capacity(placement_state, group, ones[:middle], large)
        if node_id is None:
            high = middle - 1
        else:
            best, low = node_id, middle
    return best


def _node_with_capacity(
    placement_state: PlacementState,
    group: TaskGroup,
    members: Sequence[TaskGroup],
    among: NDArray[np.bool_],
) -> NodeId | None:
    """Return the best node with room for as many tasks as possible of each member, or None.

    Args:
        group: The group whose turn it is: it chooses among such nodes as it would among all.
        members: The tasks, in the order in which they would be placed.
        among: Nodes to look at, bool[n_nodes].
    """
    asks = [placement_state.request_for(member) for member in members]
    suits = _eligible_nodes(placement_state, asks) & placement_state.view.accepts_new & among
    for member, request in zip(members, asks, strict=True):
        suits &= placement_state.node_ranks(request) < INFEASIBLE_RANK
        affinity = evaluate_affinities(placement_state, member, request)
        if (
            affinity is not None and affinity.allowed_nodes.any()
        ):  # nowhere: it must be near to another member
            suits &= affinity.allowed_nodes
    are_sums_enough = not placement_state.anti_affinity_services and not any(
        _needs_trial_placement(request) for request in asks
    )
    need = placement_state.request_for(group).need
    memory_bytes = max(need.memory_bytes, group.colocation_bytes)
    whole = replace(group, need=need._replace(memory_bytes=memory_bytes))  # room for all of them
    most = max(len(member.slots) for member in members)
    while most and suits.any():
        part = [
            replace(member, slots=member.slots[: _cap_tasks_per_node(member, most)])
            for member in members
        ]
        counts = [len(reduced.slots) for reduced in part]
        fits = suits & _nodes_with_enough_resources(
            placement_state.capacity_table.free, _total_demand(asks, counts)
        )
        for request, count in zip(asks, counts, strict=True):
            if request.required_host_ports:
                fits &= host_port_capacity(placement_state, request) >= count
        for _ in range(NODES_TRIED_MAX):
            node_id = best_node_among(placement_state, whole, fits)
            if node_id is None:
                break
            if are_sums_enough or _all_fit_on_node(placement_state, part, node_id):
                return node_id
            fits[placement_state.view.row_by_node_id[node_id]] = False
        most //= 2
    return None


def _all_fit_on_node(
    placement_state: PlacementState, members: Sequence[TaskGroup], node_id: NodeId
) -> bool:
    """Return whether all tasks of these groups fit on a node together."""
    mark = len(placement_state.allocations)
    fits = all(
        len(place_group(placement_state, replace(member, pinned_to=node_id)).node_rows)
        == len(member.slots)
        for member in members
    )
    placement_state.undo_allocations_since(mark)
    return fits


def _needs_trial_placement(request: TaskRequest) -> bool:
    """Return whether it takes more than sums to know if several tasks fit."""
    return bool(request.affinities or request.required_host_ports) or request.gpu is not None


def _cap_tasks_per_node(member: TaskGroup, most: int) -> int:
    """Return how many tasks of a service one node may have, up to a number."""
    return min(most, member.spec.placement.replicas_per_node_max or most)


def _eligible_nodes(
    placement_state: PlacementState, asks: Sequence[TaskRequest]
) -> NDArray[np.bool_]:
    """Return the nodes whose attributes suit all: bool[n_nodes]."""
    eligible = np.ones(len(placement_state.view.nodes), dtype=np.bool_)
    for request in asks:
        eligible &= placement_state.attribute_masks_for(request).eligible_nodes
    return eligible


def _total_demand(asks: Sequence[TaskRequest], counts: Sequence[int]) -> NDArray[np.int64]:
    """Return what so many tasks of each kind take together: int64[n_resources]."""
    amounts = np.array([request.amounts for request in asks], dtype=np.int64)
    total: NDArray[np.int64] = np.array(counts, dtype=np.int64) @ amounts
    return total


def _nodes_with_enough_resources(
    amounts: NDArray[np.int64], total: NDArray[np.int64]
) -> NDArray[np.bool_]:
    """Return the nodes with these amounts; what is not asked for does not matter: bool[n_nodes]."""
    enough: NDArray[np.bool_] = ((amounts >= total) | (total == 0)).all(axis=1)
    return enough
