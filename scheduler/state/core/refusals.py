"""Lists every reason why each node refuses a task, with amounts, for `dray explain`."""

from __future__ import annotations

from typing import Final

from dray.scheduler.planning.placement import PlacementView, RefusalReason, TaskGroup
from dray.scheduler.planning.placement.columns.request import TaskRequest
from dray.scheduler.planning.placement.conditions import (
    placement_condition_masks,
    refusal_reason_for_resource,
)
from dray.scheduler.planning.placement.node import BUILTIN_RESOURCE_NAMES, TASK_COUNT_COLUMN
from dray.scheduler.planning.placement.placement_state import PlacementState
from dray.units import format_bytes, format_cpus
from dray.views import NodeRefusal

LISTED_NODES_MAX: Final = 100
MIB: Final = 1024**2
_REASONS_MEASURED_IN_BYTES: Final = frozenset({RefusalReason.MEMORY, RefusalReason.DISK})


def node_refusals(view: PlacementView, group: TaskGroup) -> tuple[NodeRefusal, ...]:
    """Return all refusal reasons of each node, the node with the fewest first."""
    placement_state = PlacementState(view, [group])
    ask = placement_state.request_for(group)
    masks = placement_condition_masks(placement_state, group, ask)
    refusals = []
    for row, node in enumerate(view.nodes):
        reasons = [reason for reason, mask in masks if not mask[row]]
        if reasons:
            texts = tuple(
                dict.fromkeys(
                    _describe_refusal(placement_state, ask, row, reason) for reason in reasons
                )
            )
            refusals.append(NodeRefusal(node.name, texts))
    refusals.sort(key=lambda refusal: (len(refusal.reasons), refusal.node))
    return tuple(refusals[:LISTED_NODES_MAX])


def _describe_refusal(
    placement_state: PlacementState, request: TaskRequest, row: int, reason: RefusalReason
) -> str:
    """Return why a node was refused: "memory: asks 2GiB, free 1.2GiB of 8GiB"."""
    for column in request.requested_columns:
        if (
            column == TASK_COUNT_COLUMN
            or column >= len(BUILTIN_RESOURCE_NAMES)
            or refusal_reason_for_resource(column) is not reason
        ):
            continue
        needed = int(request.amounts[column])
        free = max(int(placement_state.capacity_table.free[row, column]), 0)
        capacity = int(placement_state.view.capacity[row, column])
        amounts = [_format_amount(amount, reason) for amount in (needed, free, capacity)]
        return f"{reason.value}: needs {amounts[0]}, free {amounts[1]} of {amounts[2]}"
    return reason.value


def _format_amount(value: int, reason: RefusalReason) -> str:
    if reason in _REASONS_MEASURED_IN_BYTES:
        return format_bytes(value // MIB * MIB if value >= MIB else value)
    return format_cpus(value) if reason is RefusalReason.CPU else str(value)
