"""Finds the smallest change to a service's reservations that lets all its pending tasks fit.

A single task fits with the free amount of the nearest node. For several, a binary search finds the
largest amount with which the nodes together hold them all. The service's running tasks, of any
revision, would reserve the smaller amount too, so they count as pending and their resources as
free. Only one resource is changed; all other conditions stay.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from dray.model import GPU_MILLIS_WHOLE, UpdateOrder
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import UNLIMITED, reservation_row
from dray.scheduler.planning.placement.columns.filters import ConditionMask
from dray.scheduler.planning.placement.columns.request import TaskGroup, TaskRequest
from dray.scheduler.planning.placement.conditions import (
    RESOURCE_SHORTAGE_REASONS,
    evaluate_affinities,
    host_port_capacity,
    refusal_reason_for_resource,
)
from dray.scheduler.planning.placement.node import BUILTIN_RESOURCE_NAMES
from dray.scheduler.planning.placement.placement_state import PlacementState
from dray.scheduler.planning.placement.result import RefusalReason, ResourceShortage

_BYTE_SIZED_RESOURCES: Final = frozenset({RefusalReason.MEMORY, RefusalReason.DISK})
_MIB: Final = 1024**2
_REASONS_IGNORED_FOR_RESERVATION: Final = RESOURCE_SHORTAGE_REASONS | {RefusalReason.GANG}
_REASONS_IGNORED_FOR_REPLICA_LIMIT: Final = frozenset(
    {RefusalReason.REPLICAS_PER_NODE, RefusalReason.GANG}
)


@dataclass(frozen=True, slots=True)
class ReducedReservation:
    """A smaller reservation per task, and the number of pending tasks that fit with it.

    Attributes:
        amount: In the resource's unit; thousandths of GPUs. 0: no amount is small enough.
        fitting_task_count: Number of pending tasks that fit.
        running_task_count: Number of running tasks that would have to use the smaller amount as
            well.
    """

    amount: int
    fitting_task_count: int
    running_task_count: int = 0


def reduce_reservation(
    placement_state: PlacementState,
    group: TaskGroup,
    masks: list[ConditionMask],
    shortage: ResourceShortage,
    waiting: int,
) -> ReducedReservation:
    """Return the largest amount with which all pending tasks fit, or else at least one.

    Args:
        masks: Every condition of one of its tasks.
        shortage: The only shortage of the nearest node, which has some of the resource.
        waiting: Tasks of the group that find no room.
    """
    request = placement_state.request_for(group)
    affinity = evaluate_affinities(placement_state, group, request)
    if affinity is not None and (affinity.domain_limits or affinity.needs_first_task_placed):
        return ReducedReservation(
            shortage.free, 1
        )  # where one goes decides where the others may go
    counts = _FitCounter(placement_state, group, request, masks, shortage, waiting)
    amount = _largest_sufficient_amount(
        lambda less: counts.count_fitting_tasks(less) == waiting, shortage
    )
    if amount:
        return ReducedReservation(amount, waiting, counts.running_task_count)
    amount = _largest_sufficient_amount(lambda less: counts.count_fitting_tasks(less) > 0, shortage)
    return ReducedReservation(
        amount, counts.count_fitting_tasks(amount) if amount else 0, counts.running_task_count
    )


def _largest_sufficient_amount(is_enough: Callable[[int], bool], shortage: ResourceShortage) -> int:
    """Return the largest amount below the requested one that is small enough; 0: none is."""
    unit = _MIB if shortage.reason in _BYTE_SIZED_RESOURCES and shortage.free >= _MIB else 1
    if shortage.reason is RefusalReason.GPU and shortage.requested >= GPU_MILLIS_WHOLE:
        unit = GPU_MILLIS_WHOLE
    low, high = 0, -(-shortage.requested // unit)  # the requested amount is too much
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if is_enough(middle * unit) else (low, middle)
    # The node's exact free amount is used if no round amount is larger.
    is_exact = low == shortage.free // unit and low and is_enough(shortage.free)
    return shortage.free if is_exact else low * unit


class _FitCounter:
    """Counts the tasks that the nodes hold if each requests less of one resource."""

    def __init__(
        self,
        placement_state: PlacementState,
        group: TaskGroup,
        request: TaskRequest,
        masks: list[ConditionMask],
        shortage: ResourceShortage,
        waiting: int,
    ) -> None:
        replaceable, returned = _replaceable_tasks(placement_state, group, request)
        is_open = np.logical_and.reduce(
            [mask for reason, mask in masks if reason not in _REASONS_IGNORED_FOR_RESERVATION]
        )
        rows = np.flatnonzero(is_open | (replaceable > 0))
        self._pending_task_count = waiting
        self.running_task_count = int(replaceable.sum())
        free = placement_state.capacity_table.free[rows]
        free = np.where(free == UNLIMITED, UNLIMITED, np.maximum(free + returned[rows], 0))
        most = _count_fits_by_other_resources(
            placement_state, request, rows, free, shortage, replaceable[rows]
        )
        if per_node_max := request.spec.placement.replicas_per_node_max:
            have = _replicas_per_node(placement_state, group)[rows] - replaceable[rows]
            most = np.minimum(most, np.maximum(per_node_max - have, 0))
        most = np.minimum(most, waiting + self.running_task_count)
        self._fitting_tasks_max_by_node = np.where(
            is_open[rows], most, np.minimum(most, replaceable[rows])
        )
        self._fit_counter_for_amount = _fit_counter_for_amount(
            placement_state, request, rows, free, shortage
        )

    def count_fitting_tasks(self, amount: int) -> int:
        """Return the number of pending tasks that fit if each task reserves this amount."""
        held = np.minimum(self._fit_counter_for_amount(amount), self._fitting_tasks_max_by_node)
        return min(max(int(held.sum()) - self.running_task_count, 0), self._pending_task_count)


def suggest_replicas_per_node(
    placement_state: PlacementState, group: TaskGroup, masks: list[ConditionMask], waiting: int
) -> tuple[int, int]:
    """Return a higher `max_replicas_per_node`, and the number of waiting tasks that would fit.

    It is the lowest with which all waiting tasks find room; if there is none, one more than now.

    Args:
        group: The group; its `max_replicas_per_node` is what the nearest node fails.
        masks: Every condition of one of its tasks.
        waiting: Tasks of the group that find no room.
    """
    request = placement_state.request_for(group)
    current_limit = request.spec.placement.replicas_per_node_max
    is_open = np.logical_and.reduce(
        [mask for reason, mask in masks if reason not in _REASONS_IGNORED_FOR_REPLICA_LIMIT]
    )
    rows = np.flatnonzero(is_open)
    free = np.maximum(placement_state.capacity_table.free[rows], 0)
    none = np.zeros(len(rows), dtype=np.int64)
    most = np.minimum(
        _count_fits_by_other_resources(placement_state, request, rows, free, None, none), waiting
    )
    have = _replicas_per_node(placement_state, group)[rows]

    def fits(per_node_max: int) -> int:
        return min(int(np.clip(per_node_max - have, 0, most).sum()), waiting)

    affinity = evaluate_affinities(placement_state, group, request)
    if affinity is not None and (affinity.domain_limits or affinity.needs_first_task_placed):
        return current_limit + 1, 1  # where one goes decides where the others may go
    enough = (
        limit
        for limit in range(current_limit + 1, current_limit + waiting + 1)
        if fits(limit) == waiting
    )
    new_limit = next(enough, current_limit + 1)
    return new_limit, max(1, fits(new_limit))


def _replicas_per_node(placement_state: PlacementState, group: TaskGroup) -> NDArray[np.int64]:
    """Return the number of the service's tasks on each node: int64[n_nodes]."""
    have = np.zeros(len(placement_state.view.nodes), dtype=np.int64)
    for row, count in placement_state.replica_counts[group.service].items():
        have[row] = count
    return have


def _count_fits_by_other_resources(
    placement_state: PlacementState,
    request: TaskRequest,
    rows: NDArray[np.intp],
    free: NDArray[np.int64],
    shortage: ResourceShortage | None,
    own: NDArray[np.int64],
) -> NDArray[np.int64]:
    """Return the number of tasks that each row holds by all other resources: int64[n_rows].

    Args:
        rows: The nodes.
        free: int64[n_rows, n_resources], the free amounts without the `own` tasks.
        shortage: The resource to ignore, or None.
        own: int64[n_rows], tasks that have their ports and devices already.
    """
    most = np.full(len(rows), UNLIMITED, dtype=np.int64)
    for column in request.requested_columns:
        if shortage is None or not _is_shortage_column(placement_state, column, shortage):
            most = np.minimum(most, free[:, column] // request.amounts[column])
    if request.required_host_ports:
        ports = host_port_capacity(placement_state, request)[rows]
        most = np.minimum(most, np.where(ports < UNLIMITED - own, ports + own, ports))
    if request.gpu is not None and (shortage is None or shortage.reason is not RefusalReason.GPU):
        millis = request.gpu.count * request.gpu.millis_per_gpu
        most = np.minimum(most, _fit_counter_for_gpus(placement_state, request, rows)(millis))
    return most


def _replaceable_tasks(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the service's tasks on each node that can be counted as waiting, and their amounts.

    As int64[n_nodes] and int64[n_nodes, n_resources]. Running tasks are left out if a new task
    starts before the old one ends, since their room does not help then; all are left out if the
    service has GPUs. Tasks placed in this round always count. Tasks that are leaving never do: the
    pending tasks are their replacements.
    """
    counts = np.zeros(len(placement_state.view.nodes), dtype=np.int64)
    returned = np.zeros((len(counts), len(placement_state.view.resource_names)), dtype=np.int64)
    if group.spec.task.reservations.gpu is not None:
        return counts, returned
    stays = group.spec.update.order is UpdateOrder.START_FIRST
    leaving = Counter(group.leaving_task_nodes)
    for row, count in placement_state.replica_counts[group.service].items():
        node = placement_state.view.nodes[row]
        run = [running for running in node.running_tasks if running.service == group.service]
        placed = max(count - sum(tasks.count for tasks in run), 0)
        counts[row], returned[row] = placed, placed * request.amounts
        moving = max(leaving[node.node_id] - sum(tasks.stopping_count for tasks in run), 0)
        for tasks in () if stays else run:
            live = tasks.count - tasks.stopping_count
            left, moving = max(live - moving, 0), max(moving - live, 0)
            counts[row] += left
            returned[row] += left * reservation_row(
                tasks.reservations, placement_state.view.resource_names
            )
    return counts, returned


def _fit_counter_for_amount(
    placement_state: PlacementState,
    request: TaskRequest,
    rows: NDArray[np.intp],
    free: NDArray[np.int64],
    shortage: ResourceShortage,
) -> Callable[[int], NDArray[np.int64]]:
    """Return a function from an amount to the number of tasks that each row holds with it."""
    if shortage.reason is RefusalReason.GPU:
        return _fit_counter_for_gpus(placement_state, request, rows)
    [column] = (
        index
        for index in request.requested_columns
        if _is_shortage_column(placement_state, index, shortage)
    )
    return lambda amount: np.asarray(free[:, column] // amount, dtype=np.int64)


def _fit_counter_for_gpus(
    placement_state: PlacementState, request: TaskRequest, rows: NDArray[np.intp]
) -> Callable[[int], NDArray[np.int64]]:
    """Return a function from thousandths of GPUs to the number of tasks that each row holds."""
    assert request.gpu is not None
    devices = np.maximum(placement_state.capacity_table.usable_gpu_millis(request, rows), 0)
    if request.gpu.millis_per_gpu < GPU_MILLIS_WHOLE:  # of one device
        return lambda amount: np.asarray((devices // amount).sum(axis=1), dtype=np.int64)
    whole = (devices == GPU_MILLIS_WHOLE).sum(axis=1) * GPU_MILLIS_WHOLE
    return lambda amount: np.asarray(whole // amount, dtype=np.int64)


def _is_shortage_column(
    placement_state: PlacementState, column: int, shortage: ResourceShortage
) -> bool:
    """Return whether a column is the resource of a shortage."""
    kind = (
        placement_state.view.resource_names[column] if column >= len(BUILTIN_RESOURCE_NAMES) else ""
    )
    return (refusal_reason_for_resource(column), kind) == (
        shortage.reason,
        shortage.generic_resource_name,
    )
