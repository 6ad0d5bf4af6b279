"""Explains why a task cannot be placed, and suggests the smallest change that would help.

For a resource shortage it suggests the largest reservation with which all pending tasks fit. If
there is none, or affinity rules apply, it says how many would fit. Suggestions use Compose syntax.
"""

from __future__ import annotations

from typing import Final

from dray.cluster.constraints import constraint_matcher
from dray.cluster.node_attributes import ENGINE_LABELS, NODE_LABELS, attribute_name
from dray.model import (
    GLOBAL_KINDS,
    GPU_MILLIS_WHOLE,
    ConstraintOp,
    MountKind,
    PlacementConstraint,
    SlotKey,
)
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.filters import ConditionMask
from dray.scheduler.planning.placement.columns.request import TaskGroup, TaskRequest
from dray.scheduler.planning.placement.conditions import (
    RESOURCE_SHORTAGE_REASONS,
    first_refusal_reasons,
    refusal_reason_for_resource,
)
from dray.scheduler.planning.placement.node import (
    BUILTIN_RESOURCE_NAMES,
    TASK_COUNT_COLUMN,
    PlacementNode,
)
from dray.scheduler.planning.placement.placement_state import PlacementState
from dray.scheduler.planning.placement.result import (
    ClosestFittingNode,
    RefusalReason,
    ResourceShortage,
    UnplacedSlots,
)
from dray.scheduler.planning.placement.smallest_change import (
    reduce_reservation,
    suggest_replicas_per_node,
)
from dray.units import format_bytes, format_cpus

_MIB: Final = 1024**2
_LABEL_VALUES_SHOWN_MAX: Final = 5  # of a label, in a sentence
_NEEDS_LARGER_NODE: Final = "only a node with more free capacity"
_RESERVATIONS_KEY: Final = "deploy.resources.reservations"


def explain_unplaced_slots(
    placement_state: PlacementState,
    group: TaskGroup,
    masks: list[ConditionMask],
    slots: tuple[SlotKey, ...],
) -> UnplacedSlots:
    """Return why these slots cannot be placed.

    Args:
        placement_state: The cluster as it is at the group's turn.
        masks: Every condition; no node meets all of them.
        slots: The slots without a node.
    """
    nodes = placement_state.view.nodes
    reasons, counts = first_refusal_reasons(masks, len(nodes))
    if not nodes:
        return UnplacedSlots(slots, (), None, "the cluster has no nodes: add one with `dray join`")
    summary = ", ".join(f"{count.reason.value} ({count.nodes})" for count in counts)
    of_nodes = "the only node" if len(nodes) == 1 else f"all {len(nodes)} nodes"
    nearest = _find_closest_fitting_node(placement_state, group, masks, reasons)
    change = _suggest_change(placement_state, group, masks, nearest, len(slots))
    advice = (
        f"{group.service.service} was refused by {of_nodes}: {summary}. {nearest.name} {change}"
    )
    if (
        placement_state.request_for(group).gpu is not None
        and not placement_state.view.gpu_free.size
    ):
        none = "the only node has none" if len(nodes) == 1 else f"none of the {len(nodes)} nodes"
        has_one = "" if len(nodes) == 1 else " has one"
        advice = f"{group.service.service} needs a GPU, and {none}{has_one}"
    return UnplacedSlots(slots, tuple(counts), nearest, advice)


def _find_closest_fitting_node(
    placement_state: PlacementState,
    group: TaskGroup,
    masks: list[ConditionMask],
    reasons: NDArray[np.int64],
) -> ClosestFittingNode:
    """Return the node that fails the fewest conditions, then has the smallest shortage.

    For a pinned group it is always its own node, since no change would let another one take it.
    """
    request = placement_state.request_for(group)
    n_nodes = len(placement_state.view.nodes)
    failed = np.zeros(n_nodes, dtype=np.int64)
    for reason, mask in masks:
        if reason not in RESOURCE_SHORTAGE_REASONS and reason is not RefusalReason.GANG:
            failed += ~mask
    lacking = _relative_shortage(placement_state, request)
    row = int(np.lexsort((lacking, failed))[0])
    if group.pinned_to is not None:
        row = placement_state.view.row_by_node_id.get(group.pinned_to, row)
    shortages = _resource_shortages(placement_state, request, row)
    first = list(RefusalReason)[int(reasons[row])] if failed[row] else None
    node = placement_state.view.nodes[row]
    return ClosestFittingNode(node.node_id, node.name, first, shortages)


def _relative_shortage(
    placement_state: PlacementState, request: TaskRequest
) -> NDArray[np.float64]:
    """Return the shortage of each node, summed over resources as parts of the request."""
    free = placement_state.capacity_table.free
    lacking = np.zeros(len(free))
    for column in request.requested_columns:
        amount = float(request.amounts[column])
        lacking += np.maximum(1 - np.maximum(free[:, column].astype(np.float64), 0) / amount, 0)
    if request.gpu is not None:
        requested = request.gpu.count * request.gpu.millis_per_gpu
        usable = _usable_gpu_millis(placement_state, request)
        lacking += np.maximum(1 - usable / requested, 0)
    return lacking


def _usable_gpu_millis(placement_state: PlacementState, request: TaskRequest) -> NDArray[np.int64]:
    """Return the most that each node's GPUs offer of the request: int64[n_nodes]."""
    assert request.gpu is not None
    devices = np.maximum(placement_state.capacity_table.usable_gpu_millis(request, slice(None)), 0)
    if request.gpu.millis_per_gpu == GPU_MILLIS_WHOLE:
        whole: NDArray[np.int64] = (devices == GPU_MILLIS_WHOLE).sum(axis=1) * GPU_MILLIS_WHOLE
        return whole
    most: NDArray[np.int64] = devices.max(axis=1, initial=0)
    return most


def _resource_shortages(
    placement_state: PlacementState, request: TaskRequest, row: int
) -> tuple[ResourceShortage, ...]:
    view = placement_state.view
    free = placement_state.capacity_table.free[row]
    shortages = [
        ResourceShortage(
            refusal_reason_for_resource(column),
            int(request.amounts[column]),
            max(int(free[column]), 0),
            view.resource_names[column] if column >= len(BUILTIN_RESOURCE_NAMES) else "",
        )
        for column in request.requested_columns
        if column != TASK_COUNT_COLUMN and free[column] < request.amounts[column]
    ]
    known = set(view.resource_names[len(BUILTIN_RESOURCE_NAMES) :])
    shortages += [
        ResourceShortage(RefusalReason.GENERIC_RESOURCE, generic.quantity, 0, generic.kind)
        for generic in request.spec.task.reservations.generic
        if generic.kind not in known
    ]
    if request.gpu is not None:
        requested = request.gpu.count * request.gpu.millis_per_gpu
        usable = int(_usable_gpu_millis(placement_state, request)[row])
        if usable < requested:
            shortages.append(ResourceShortage(RefusalReason.GPU, requested, usable))
    return tuple(shortages)


def _suggest_change(
    placement_state: PlacementState,
    group: TaskGroup,
    masks: list[ConditionMask],
    nearest: ClosestFittingNode,
    waiting: int,
) -> str:
    """Return what prevents the nearest node from taking the tasks, and what would change that."""
    node = placement_state.view.nodes[placement_state.view.row_by_node_id[nearest.node_id]]
    if nearest.reason is None and nearest.shortages:
        lacks = " and ".join(_format_shortage(shortage) for shortage in nearest.shortages)
        reduction = _suggest_smaller_reservation(placement_state, group, masks, nearest, waiting)
        return f"comes closest: it has {lacks}; {reduction}"
    if nearest.reason is None:
        return "would fit, but x-dray.gang requires all of the project's tasks to fit at once"
    if nearest.reason is RefusalReason.REPLICAS_PER_NODE:
        have = placement_state.replica_counts[group.service].get(
            placement_state.view.row_by_node_id[node.node_id], 0
        )
        most, fits = suggest_replicas_per_node(placement_state, group, masks, waiting)
        line = f"deploy.placement.max_replicas_per_node: {most}"
        return f"comes closest: it runs {have}; {line} would fit{_format_fit_count(fits, waiting)}"
    return (
        f"comes closest: {_describe_failed_condition(placement_state, group, node, nearest.reason)}"
    )


def _suggest_smaller_reservation(
    placement_state: PlacementState,
    group: TaskGroup,
    masks: list[ConditionMask],
    nearest: ClosestFittingNode,
    waiting: int,
) -> str:
    """Return the lines of the file with which the waiting tasks, or some of them, would fit."""
    if not all(lack.free for lack in nearest.shortages):
        return f"{_NEEDS_LARGER_NODE} would fit"
    if len(nearest.shortages) > 1:
        lines = " and ".join(_format_reservation(lack, lack.free) for lack in nearest.shortages)
        return f"{lines} would fit{_format_fit_count(1, waiting)}"
    [shortage] = nearest.shortages
    reduced = reduce_reservation(placement_state, group, masks, shortage, waiting)
    if not reduced.amount:
        return f"{_NEEDS_LARGER_NODE} would fit"
    line = _format_reservation(shortage, reduced.amount)
    if reduced.running_task_count:
        part = (
            ""
            if reduced.fitting_task_count == waiting
            else f" {reduced.fitting_task_count} of the {waiting} that wait"
        )
        replica_count = waiting + reduced.running_task_count
        return f"{line} for each of the {replica_count} replicas would fit{part}"
    return f"{line} would fit{_format_fit_count(reduced.fitting_task_count, waiting)}"


def _format_fit_count(fits: int, waiting: int) -> str:
    """Return how many of the waiting tasks would fit, in words; empty if only one waits."""
    if waiting == 1:
        return ""
    return f" all {waiting}" if fits == waiting else f" {fits} of {waiting}"


def _format_shortage(shortage: ResourceShortage) -> str:
    """Return the free and the requested amount, in words."""
    match shortage.reason:
        case RefusalReason.CPU:
            free, requested = format_cpus(shortage.free), format_cpus(shortage.requested)
            return f"{free} {'CPU' if free == '1' else 'CPUs'} free (needs {requested})"
        case RefusalReason.MEMORY | RefusalReason.DISK:
            free, requested = _format_size(shortage.free), format_bytes(shortage.requested)
            return f"{free} {shortage.reason.value} free (needs {requested})"
        case RefusalReason.GPU:
            free, requested = format_cpus(shortage.free), format_cpus(shortage.requested)
            return f"{free} suitable {'GPU' if free == '1' else 'GPUs'} free (needs {requested})"
        case _:
            name = shortage.generic_resource_name or shortage.reason.value
            return f"{shortage.free} {name} free (needs {shortage.requested})"


def _format_reservation(shortage: ResourceShortage, amount: int) -> str:
    """Return the line of the Compose file that requests a smaller amount."""
    match shortage.reason:
        case RefusalReason.CPU:
            return f'{_RESERVATIONS_KEY}.cpus: "{format_cpus(amount)}"'
        case RefusalReason.MEMORY:
            return f"{_RESERVATIONS_KEY}.memory: {_format_size(amount)}"
        case RefusalReason.DISK:
            return f"x-dray.disk: {_format_size(amount)}"
        case RefusalReason.PIDS:
            return f"deploy.resources.limits.pids: {amount}"
        case RefusalReason.GPU:
            if shortage.requested < GPU_MILLIS_WHOLE:
                return f"x-dray.gpu.fraction: {format_cpus(amount)}"
            return f"x-dray.gpu.count: {amount // GPU_MILLIS_WHOLE}"
        case _:
            return (
                f"{_RESERVATIONS_KEY}.generic_resources: {shortage.generic_resource_name} {amount}"
            )


def _format_size(size_bytes: int) -> str:
    """Return a size, rounded down to whole MiB if it has one."""
    return format_bytes(size_bytes // _MIB * _MIB if size_bytes >= _MIB else size_bytes)


def _describe_failed_condition(
    placement_state: PlacementState, group: TaskGroup, node: PlacementNode, reason: RefusalReason
) -> str:
    """Return the condition that the node fails, and what would change it."""
    match reason:
        case RefusalReason.CONSTRAINT:
            return _describe_failed_constraints(placement_state, group, node)
        case RefusalReason.TAINT:
            taints = ", ".join(f"{t.key}={t.value}" if t.value else t.key for t in node.taints)
            return f"it is tainted; x-dray.tolerations: [{taints}] would tolerate it"
        case RefusalReason.PLATFORM:
            platform = f"{node.platform.os}/{node.platform.architecture}"
            return f"it is {platform}; use an image for it, and set platform: {platform}"
        case RefusalReason.COLOCATION_GROUP_TOO_LARGE:
            assert group.colocation_group is not None
            names = ", ".join(service.service for service, _, _ in group.colocation_group.tasks)
            return f"it lacks the capacity for all services that share volumes: {names}"
        case RefusalReason.PINNED_ELSEWHERE:
            return _describe_pinning(group, node)
        case RefusalReason.AFFINITY:
            return "x-dray.affinity, x-dray.anti_affinity or network_mode excludes it"
        case RefusalReason.PORT:
            ports = ", ".join(
                str(use.first) for use in placement_state.request_for(group).required_host_ports
            )
            return (
                f"a host port is already in use (the service needs {ports}); mode: ingress "
                "lets tasks share a port"
            )
        case RefusalReason.NO_FREE_ADDRESS:
            return "its subnet has no free address; add a node"
        case RefusalReason.NOT_READY:
            return f"{node.not_ready_reason or 'it is not ready'}; see `dray node ls`"
        case RefusalReason.PAUSED | RefusalReason.DRAINED:
            return f"it is {reason.value}; run `dray node activate {node.name}`"
        case RefusalReason.PREFERENCE:
            return (
                "a spread in deploy.placement.preferences uses an attribute that nodes do not have"
            )
        case RefusalReason.DEVICE:
            return (
                f"{_RESERVATIONS_KEY}.devices needs capabilities: [gpu], and device_ids that "
                "`nvidia-smi -L` lists on the node"
            )
        case _:
            return f"{reason.value} excludes it"


def _describe_pinning(group: TaskGroup, node: PlacementNode) -> str:
    """Return what ties the tasks to another node."""
    if group.spec.mode.kind in GLOBAL_KINDS:
        return "this task of a global service belongs to another node"
    if _is_excluded_by_data(group, node):
        return _describe_data_exclusion(group)
    if group.colocation_group is not None:
        return "services that share volumes with it are, or will be, on another node"
    return "it does not have the volume's data; see `dray volume ls`"


def _is_excluded_by_data(group: TaskGroup, node: PlacementNode) -> bool:
    return group.allowed_nodes is not None and node.node_id not in group.allowed_nodes


def _describe_data_exclusion(group: TaskGroup) -> str:
    """Return why a node is not among those that a task's data allows."""
    if any(mount.kind is MountKind.BIND for mount in group.spec.task.container.mounts):
        return (
            "it has not mounted the network file system with the data at that path, or it has a "
            "stale copy of the data"
        )
    return "it has a stale copy of the volume; see `dray volume ls` and `dray volume failover`"


def _describe_failed_constraints(
    placement_state: PlacementState, group: TaskGroup, node: PlacementNode
) -> str:
    """Return the constraints that the node fails, the existing values, and what would help."""
    reasons = []
    row = placement_state.view.row_by_node_id[node.node_id]
    for constraint in group.spec.placement.constraints:
        column = placement_state.view.attributes.encode_attribute(constraint.key)
        sign = "==" if constraint.op is ConstraintOp.EQUAL else "!="
        text = f"{constraint.key} {sign} {constraint.value}"
        if column is None:
            reasons.append(f"{text} uses an attribute that nodes do not have")
            continue
        codes, numbers = column
        node_value = next((value for value, code in numbers.items() if code == codes[row]), None)
        if constraint_matcher(constraint)(node_value):
            continue
        values = sorted(value for value in numbers if value is not None)
        names = ", ".join(values[:_LABEL_VALUES_SHOWN_MAX]) + (
            " …" if len(values) > _LABEL_VALUES_SHOWN_MAX else ""
        )
        change = _suggest_constraint_fix(node, constraint, node_value)
        reasons.append(f"{text} does not match (nodes have {names or 'no such label'}); {change}")
    return f"in deploy.placement.constraints, {' and '.join(reasons)}"


def _suggest_constraint_fix(
    node: PlacementNode, constraint: PlacementConstraint, node_value: str | None
) -> str:
    """Return the smallest change with which a constraint would hold on the node.

    Args:
        constraint: The constraint that it fails.
        node_value: The node's value; None: it has no such label.
    """
    if constraint.op is ConstraintOp.NOT_EQUAL:
        return "remove this constraint to allow it"
    name = attribute_name(constraint.key)
    if name == "node.role" and not node.is_manager:
        return "only nodes that run a scheduler are managers"
    if node_value is not None:
        return f"{constraint.key} == {node_value} would match"
    if name.startswith(ENGINE_LABELS):
        label = name.removeprefix(ENGINE_LABELS)
        return f'"labels": ["{label}={constraint.value}"] in its daemon.json would make it match'
    label = name.removeprefix(NODE_LABELS)
    return f"dray node label {node.name} {label}={constraint.value} would make it match"
