"""Collects every condition for placing one more task, as a node mask per refusal reason."""

from __future__ import annotations

from typing import Final

from dray.model import Availability
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import ClusterView
from dray.scheduler.planning.placement.columns.request import TaskGroup, TaskRequest
from dray.scheduler.planning.placement.constraints.affinity import (
    evaluate_affinities,
    host_port_capacity,
)
from dray.scheduler.planning.placement.constraints.filters import ConditionMask
from dray.scheduler.planning.placement.node import BUILTIN_RESOURCE_NAMES, TASK_COUNT_COLUMN
from dray.scheduler.planning.placement.placement_state import PlacementState, has_enough_gpus
from dray.scheduler.planning.placement.result import RefusalCount, RefusalReason

__all__ = ["first_refusal_reasons", "placement_condition_masks", "refusal_reason_for_resource"]

_POSITION_BY_REASON: Final = {reason: position for position, reason in enumerate(RefusalReason)}
_REASON_BY_RESOURCE_COLUMN: Final = (
    RefusalReason.CPU,
    RefusalReason.MEMORY,
    RefusalReason.DISK,
    RefusalReason.PIDS,
    RefusalReason.NO_FREE_ADDRESS,
)


def refusal_reason_for_resource(column: int) -> RefusalReason:
    """Return the reason that stands for a resource column."""
    return (
        _REASON_BY_RESOURCE_COLUMN[column]
        if column < len(BUILTIN_RESOURCE_NAMES)
        else RefusalReason.GENERIC_RESOURCE
    )


def placement_condition_masks(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest
) -> list[ConditionMask]:
    """Return every condition that nodes must meet now to take one task of the group."""
    view = placement_state.view
    masks = _schedulability_masks(view)
    if group.pinned_to is not None:
        pinned = np.zeros(len(view.nodes), dtype=np.bool_)
        if group.pinned_to in view.row_by_node_id:
            pinned[view.row_by_node_id[group.pinned_to]] = True
        masks.append((RefusalReason.PINNED_ELSEWHERE, pinned))
    if group.allowed_nodes is not None:
        masks.append(
            (RefusalReason.PINNED_ELSEWHERE, placement_state.node_mask(group.allowed_nodes))
        )
    masks += placement_state.attribute_masks_for(request).masks
    masks += _masks_from_other_tasks(placement_state, group, request)
    free = placement_state.capacity_table.free
    masks.append((RefusalReason.NO_FREE_ADDRESS, free[:, TASK_COUNT_COLUMN] >= 1))
    masks += [
        (refusal_reason_for_resource(column), free[:, column] >= request.amounts[column])
        for column in request.requested_columns
        if column != TASK_COUNT_COLUMN
    ]
    if request.gpu is not None:
        devices = placement_state.capacity_table.usable_gpu_millis(request, slice(None))
        enough = has_enough_gpus(devices, request.gpu.count, request.gpu.millis_per_gpu)
        masks.append((RefusalReason.GPU, enough))
    return masks


def _schedulability_masks(view: ClusterView) -> list[ConditionMask]:
    """Split `accepts_new` by cause, so that a healthy paused node is not called "not ready"."""
    unpaused = view.attributes.cached_node_mask(
        "unpaused", lambda node: node.availability is not Availability.PAUSE
    )
    undrained = view.attributes.cached_node_mask(
        "undrained", lambda node: node.availability is not Availability.DRAIN
    )
    ready = view.accepts_new.copy()
    for row in np.flatnonzero(~(unpaused & undrained)).tolist():
        ready[row] = not view.nodes[row].not_ready_reason
    return [
        (RefusalReason.NOT_READY, ready),
        (RefusalReason.PAUSED, unpaused),
        (RefusalReason.DRAINED, undrained),
    ]


def _masks_from_other_tasks(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest
) -> list[ConditionMask]:
    """Return the conditions that depend on where other tasks are."""
    masks: list[ConditionMask] = []
    n_nodes = len(placement_state.view.nodes)
    replicas = np.zeros(n_nodes, dtype=np.int64)
    for row, count in placement_state.replica_counts[group.service].items():
        replicas[row] = count
    per_node_max = request.spec.placement.replicas_per_node_max
    if per_node_max:
        masks.append((RefusalReason.REPLICAS_PER_NODE, replicas < per_node_max))
    affinity = evaluate_affinities(placement_state, group, request)
    if affinity is not None:
        allowed = affinity.allowed_nodes.copy()
        for cap in affinity.domain_limits:
            have = np.bincount(cap.domain_by_node + 1, replicas, minlength=2)
            have[0] = 0
            allowed &= have[cap.domain_by_node + 1] < cap.tasks_max
        masks.append((RefusalReason.AFFINITY, allowed))
    if request.required_host_ports:
        masks.append((RefusalReason.PORT, host_port_capacity(placement_state, request) >= 1))
    return masks


def first_refusal_reasons(
    masks: list[ConditionMask], n_nodes: int
) -> tuple[NDArray[np.int64], list[RefusalCount]]:
    """Return the first reason of each node, and the number of nodes by reason.

    Args:
        masks: The conditions, in any order.
        n_nodes: Nodes.

    Returns:
        int64[n_nodes], positions in `RefusalReason`, -1 where nothing is refused; and the counts,
        most frequent first.
    """
    reasons = np.full(n_nodes, -1, dtype=np.int64)
    for reason, mask in sorted(masks, key=lambda item: _POSITION_BY_REASON[item[0]]):
        reasons[(reasons < 0) & ~mask] = _POSITION_BY_REASON[reason]
    counts = np.bincount(reasons + 1, minlength=len(_POSITION_BY_REASON) + 1)[1:].tolist()
    ranked = sorted(
        (
            (reason, counts[position])
            for reason, position in _POSITION_BY_REASON.items()
            if counts[position]
        ),
        key=lambda item: (-item[1], _POSITION_BY_REASON[item[0]]),
    )
    return reasons, [RefusalCount(reason, nodes) for reason, nodes in ranked]
