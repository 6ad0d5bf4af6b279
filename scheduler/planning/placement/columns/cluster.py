"""Builds and incrementally updates `PlacementView`: node resources as numpy columns."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from dray.model import (
    GPU_MILLIS_WHOLE,
    GpuRequest,
    ResourceReservations,
    ServiceKey,
    ServiceSpec,
)
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cache import NodeAttributes, ViewCache
from dray.scheduler.planning.placement.columns.room import (
    compute_room,
)
from dray.scheduler.planning.placement.node import (
    BUILTIN_RESOURCE_NAMES,
    HostPortRange,
    NodeClass,
    NodeRows,
    PlacementNode,
    PlacementRules,
    RunningTasks,
    TaskKind,
    has_required_anti_affinity,
    host_ports,
    resource_amounts_of_kind,
    task_kind_of,
)

UNLIMITED: Final = 2**63 - 1  # the largest signed 64-bit integer
"""Free amount of a resource that the node is not limited in; it never decreases."""

_FREE_AMOUNT_MIN: Final = -(2**62)  # larger deficits are clipped; real ones are far smaller
_PERCENT: Final = 100


TaskCountsByNode: TypeAlias = Mapping[NodeId, int]


@dataclass(frozen=True, slots=True, eq=False)
class PlacementView:
    """An immutable view of the cluster; `update_placement_view` returns an updated one.

    Attributes:
        nodes: The nodes, sorted by id; row i of every column is `nodes[i]`.
        rules: The operator's placement rules.
        row_by_node_id: Row of each node.
        resource_names: Names of the resource columns: `BUILTIN_RESOURCE_NAMES`, then generic ones.
        capacity: int64[n_nodes, n_resources], in the units of `BUILTIN_RESOURCE_NAMES`, or counts.
        free: int64[n_nodes, n_resources]; negative when a node shrank below what it runs,
            `UNLIMITED` where the node is not limited.
        gpu_free: int64[n_nodes, n_devices], thousandths; -1 where the node has no such device.
        gpu_model: int64[n_nodes, n_devices], index into `gpu_model_names`; 0 where there is no
            device.
        gpu_model_names: GPU models, sorted.
        accepts_new: bool[n_nodes].
        replica_counts: Task counts of each service by node; zero counts are absent.
        services: The specifications of running services, as far as known.
        anti_affinity_services: Those of them with a required anti-affinity.
        host_port_counts: Task counts of each host port, by node.
        task_counts_by_kind: Number of running tasks of each kind.
        task_count: Number of all running tasks.
        attributes: The node attributes that constraints and taints test, as columns.
        room: float64[n_nodes, 2], CPU and memory; see `room.py`.
        is_under_pressure: bool[n_nodes], the nodes that are out of memory.
        cache: The cache shared with the views that this one was derived from.
        cache_position: The index of this view in that cache's sequence of views.
        tasks_changed_since_cached: Tasks added or removed since the cache was created.
    """

    nodes: NodeRows
    rules: PlacementRules
    row_by_node_id: Mapping[NodeId, int]
    resource_names: tuple[str, ...]
    capacity: NDArray[np.int64]
    free: NDArray[np.int64]
    gpu_free: NDArray[np.int64]
    gpu_model: NDArray[np.int64]
    gpu_model_names: tuple[str, ...]
    accepts_new: NDArray[np.bool_]
    replica_counts: Mapping[ServiceKey, TaskCountsByNode]
    services: Mapping[ServiceKey, ServiceSpec]
    anti_affinity_services: Mapping[ServiceKey, ServiceSpec]
    host_port_counts: Mapping[HostPortRange, TaskCountsByNode]
    task_counts_by_kind: Mapping[TaskKind, int]
    task_count: int
    attributes: NodeAttributes
    room: NDArray[np.float64]
    is_under_pressure: NDArray[np.bool_]
    cache: ViewCache = field(default_factory=ViewCache)
    cache_position: int = 0
    tasks_changed_since_cached: int = 0


def subtract_demand(free: NDArray[np.int64], demand: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return free amounts minus a demand; the last axis is resources."""
    return np.where(free == UNLIMITED, free, free - demand)


def reservation_row(
    reservations: ResourceReservations, resources: tuple[str, ...] = BUILTIN_RESOURCE_NAMES
) -> NDArray[np.int64]:
    """Return the amounts that one task takes, int64[n_resources]; unknown resources are left out.

    Args:
        resources: Names of the columns.
    """
    return np.array(resource_amounts_of_kind(task_kind_of(reservations), resources), dtype=np.int64)


def build_placement_view(
    nodes: Sequence[PlacementNode], rules: PlacementRules | None = None
) -> PlacementView:
    """Return the columns of these nodes, sorted by node id; no two have the same id."""
    rules = rules or PlacementRules()
    ordered = tuple(sorted(nodes, key=lambda node: node.node_id))
    rows = {node.node_id: row for row, node in enumerate(ordered)}
    assert len(rows) == len(ordered), "a node is there twice"
    generic = sorted({resource.kind for node in ordered for resource in node.capacity.generic})
    resources = (*BUILTIN_RESOURCE_NAMES, *generic)
    models = tuple(sorted({gpu.model for node in ordered for gpu in node.capacity.gpus}))
    n_devices = max((len(node.capacity.gpus) for node in ordered), default=0)
    columns = _ResourceColumns(ordered, rules, resources, models, n_devices)
    totals = _TaskTotals({}, {}, {}, {}, {}, 0)
    for node in ordered:
        totals.add_tasks(node.node_id, node.running_tasks, 1)
    held = NodeRows(ordered)
    return PlacementView(
        held,
        rules,
        rows,
        resources,
        columns.capacity,
        columns.free,
        columns.gpu_free,
        columns.gpu_model,
        models,
        np.array([node.is_schedulable for node in ordered], dtype=np.bool_),
        totals.replica_counts,
        totals.services,
        totals.anti_affinity_services,
        totals.host_port_counts,
        totals.task_counts_by_kind,
        totals.task_count,
        NodeAttributes(held),
        compute_room(ordered, columns.capacity),
        np.array([node.host_load.is_under_pressure for node in ordered], dtype=np.bool_),
    )


def update_placement_view(
    view: PlacementView, changed: Iterable[PlacementNode], removed: Iterable[NodeId] = ()
) -> PlacementView:
    """Return the next view, with some nodes changed, at a cost that grows with the changes.

    Columns computed for the other nodes are kept. New nodes, removed nodes, and hardware that has
    no column yet cost a pass over all nodes.

    Args:
        view: The last view, which is not changed.
        changed: Changed and new nodes, each once.
    """
    updated = {node.node_id: node for node in changed}
    removed_ids = set(removed)
    if (
        removed_ids
        or not updated.keys() <= view.row_by_node_id.keys()
        or not _has_columns_for(view, updated.values())
    ):
        kept = {node.node_id: node for node in view.nodes if node.node_id not in removed_ids}
        return build_placement_view(list({**kept, **updated}.values()), view.rules)
    change = _compute_delta(view, updated)
    cache, position = ViewCache(), 0
    drift = view.tasks_changed_since_cached + change.changed_task_count
    if change.has_same_attributes:
        cache, position = view.cache.record_update(
            view.cache_position, change.changed_rows, drift, view.task_count
        )
    rows = change.changed_rows
    nodes = [change.nodes[row] for row in rows.tolist()]
    accepts_new, is_under_pressure = view.accepts_new.copy(), view.is_under_pressure.copy()
    accepts_new[rows] = [node.is_schedulable for node in nodes]
    is_under_pressure[rows] = [node.host_load.is_under_pressure for node in nodes]
    recomputed = [change.nodes[row] for row in change.rows_to_recompute]
    capacity, free, gpu_free, gpu_model = _recompute_rows(view, change.free, recomputed)
    totals = change.totals
    return PlacementView(
        change.nodes,
        view.rules,
        view.row_by_node_id,
        view.resource_names,
        capacity,
        free,
        gpu_free,
        gpu_model,
        view.gpu_model_names,
        accepts_new,
        totals.replica_counts,
        totals.services,
        totals.anti_affinity_services,
        totals.host_port_counts,
        totals.task_counts_by_kind,
        totals.task_count,
        view.attributes if change.has_same_attributes else NodeAttributes(change.nodes),
        _with_replaced_rows(view.room, rows, compute_room(nodes, capacity[rows])),
        is_under_pressure,
        cache,
        position,
        drift if position else 0,
    )


@dataclass(frozen=True, slots=True)
class _ViewDelta:
    """The difference between two views with the same nodes and columns.

    Attributes:
        changed_rows: intp[n], the changed rows, ascending.
        nodes: All nodes of the next view.
        free: int64[n_nodes, n_resources], correct except for the rows in `rows_to_recompute`.
        rows_to_recompute: Rows to compute again: their hardware may have changed, or amounts were
            clipped.
        totals: The sums of the next view.
        changed_task_count: Number of tasks that came or went.
        has_same_attributes: What constraints and taints are about is unchanged.
    """

    changed_rows: NDArray[np.intp]
    nodes: NodeRows
    free: NDArray[np.int64]
    rows_to_recompute: tuple[int, ...]
    totals: _TaskTotals
    changed_task_count: int
    has_same_attributes: bool


def _compute_delta(view: PlacementView, updated: Mapping[NodeId, PlacementNode]) -> _ViewDelta:
    """Return the difference that changed nodes make to a view."""
    changed = {view.row_by_node_id[node_id]: node for node_id, node in updated.items()}
    rows = sorted(changed)
    totals = _TaskTotals(
        dict(view.replica_counts),
        dict(view.services),
        dict(view.anti_affinity_services),
        dict(view.host_port_counts),
        dict(view.task_counts_by_kind),
        view.task_count,
    )
    same_attributes = True
    turnover = 0
    free = view.free.copy(order="K")
    anew: list[int] = []
    for row in rows:
        old, new = view.nodes[row], changed[row]
        same_attributes &= _attribute_fingerprint(old) == _attribute_fingerprint(new)
        removed, added = _diff_running_tasks(old.running_tasks, new.running_tasks)
        turnover += totals.replace_tasks(new.node_id, removed, added)
        is_same = old.capacity == new.capacity and old.labels == new.labels
        amounts = _adjust_free_capacity(free[row].tolist(), removed, added, view.resource_names)
        if is_same and amounts is not None and not new.capacity.gpus:
            free[row] = amounts
        else:
            anew.append(row)
    return _ViewDelta(
        np.array(rows, dtype=np.intp),
        view.nodes.with_replaced_rows(changed),
        free,
        tuple(anew),
        totals,
        turnover,
        same_attributes,
    )


def _diff_running_tasks(
    old: Sequence[RunningTasks], new: Sequence[RunningTasks]
) -> tuple[list[RunningTasks], list[RunningTasks]]:
    """Return the removed and the added entries of a node's running tasks."""
    removed, added = _diff_by_key(old, new, id)  # most are identical objects
    return (
        _diff_by_key(removed, added, _running_tasks_key) if removed and added else (removed, added)
    )


def _diff_by_key(
    old: Sequence[RunningTasks],
    new: Sequence[RunningTasks],
    key: Callable[[RunningTasks], Hashable],
) -> tuple[list[RunningTasks], list[RunningTasks]]:
    """Return the entries that are only in the old list, and only in the new one, by a key."""
    unmatched: dict[Hashable, list[RunningTasks]] = {}
    for tasks in old:
        unmatched.setdefault(key(tasks), []).append(tasks)
    added = []
    for tasks in new:
        same = unmatched.get(key(tasks))
        if same:
            same.pop()
        else:
            added.append(tasks)
    return [tasks for shares in unmatched.values() for tasks in shares], added


def _running_tasks_key(tasks: RunningTasks) -> Hashable:
    """Return an entry's key; specifications are shared, so they are compared by identity."""
    return (tasks.service, tasks.count, id(tasks.reservations), id(tasks.spec), tasks.gpu_ids)


def _adjust_free_capacity(
    free: list[int],
    removed: Sequence[RunningTasks],
    added: Sequence[RunningTasks],
    resources: tuple[str, ...],
) -> list[int] | None:
    """Return the free amounts with other tasks; None if they were or would be clipped."""
    for sign, shares in ((1, removed), (-1, added)):
        for tasks in shares:
            amounts = resource_amounts_of_kind(task_kind_of(tasks.reservations), resources)
            free = [
                have if have == UNLIMITED else have + sign * tasks.count * amount
                for have, amount in zip(free, amounts, strict=True)
            ]
            if min(free) <= _FREE_AMOUNT_MIN:
                return None
    return free if min(free) > _FREE_AMOUNT_MIN else None


# ---- columns -------------------------------------------------------------------------------------


def _recompute_rows(
    view: PlacementView, free: NDArray[np.int64], nodes: list[PlacementNode]
) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64], NDArray[np.int64]]:
    """Return capacity, free, gpu_free and gpu_model with the rows of some nodes computed again.

    Args:
        view: The last view.
        free: int64[n_nodes, n_resources], changed in place.
    """
    if not nodes:
        return view.capacity, free, view.gpu_free, view.gpu_model
    columns = _ResourceColumns(
        nodes, view.rules, view.resource_names, view.gpu_model_names, view.gpu_free.shape[1]
    )
    rows = np.array([view.row_by_node_id[node.node_id] for node in nodes], dtype=np.intp)
    free[rows] = columns.free
    return (
        _with_replaced_rows(view.capacity, rows, columns.capacity),
        free,
        _with_replaced_rows(view.gpu_free, rows, columns.gpu_free),
        _with_replaced_rows(view.gpu_model, rows, columns.gpu_model),
    )


def _with_replaced_rows[Dtype: "np.generic"](
    column: NDArray[Dtype], rows: NDArray[np.intp], values: NDArray[Dtype]
) -> NDArray[Dtype]:
    copied = column.copy(order="K")
    copied[rows] = values
    return copied


def _attribute_fingerprint(node: PlacementNode) -> tuple[object, ...]:
    return (
        node.name,
        node.labels,
        node.taints,
        node.platform,
        node.is_manager,
        node.address,
        node.engine_labels,
        node.availability,
        node.capacity.gpus,
    )


def _has_columns_for(view: PlacementView, nodes: Iterable[PlacementNode]) -> bool:
    """Return whether the view has columns for all hardware of these nodes."""
    for node in nodes:
        if not {resource.kind for resource in node.capacity.generic} <= set(view.resource_names):
            return False
        if not {gpu.model for gpu in node.capacity.gpus} <= set(view.gpu_model_names):
            return False
        if len(node.capacity.gpus) > view.gpu_free.shape[1]:
            return False
    return True


class _ResourceColumns:
    """The columns of some nodes, in their order: see `PlacementView`."""

    def __init__(
        self,
        nodes: Sequence[PlacementNode],
        rules: PlacementRules,
        resources: tuple[str, ...],
        models: tuple[str, ...],
        n_devices: int,
    ) -> None:
        classes = {node_class.name: node_class for node_class in rules.classes}
        capacity = np.array(
            [_capacity_row(node, rules.class_label, classes, resources) for node in nodes],
            dtype=np.int64,
        ).reshape(len(nodes), len(resources))
        self.capacity = np.asfortranarray(capacity)
        self.free = np.asfortranarray(_free_amounts(nodes, capacity, resources))
        codes = {model: code for code, model in enumerate(models)}
        self.gpu_model = np.zeros((len(nodes), n_devices), dtype=np.int64)
        self.gpu_free = np.full((len(nodes), n_devices), -1, dtype=np.int64)
        for row, node in enumerate(nodes):
            if node.capacity.gpus:
                model_codes = [codes[gpu.model] for gpu in node.capacity.gpus]
                self.gpu_model[row, : len(model_codes)] = model_codes
                self.gpu_free[row, : len(model_codes)] = _free_gpu_millis(node)


def _capacity_row(
    node: PlacementNode,
    class_label: str,
    classes: Mapping[str, NodeClass],
    resources: tuple[str, ...],
) -> list[int]:
    """Return the amounts of a node, each below `UNLIMITED` unless it is not limited."""
    capacity = node.capacity
    limited_max = UNLIMITED - 1
    name = next((value for key, value in node.labels if key == class_label), "")
    node_class = classes.get(name, NodeClass()) if classes else NodeClass()
    reserve = node_class.system_reserved
    generic = {resource.kind: resource.quantity for resource in capacity.generic}
    cpu = (
        max(capacity.cpu_millis - reserve.cpu_millis, 0)
        * node_class.cpu_overcommit_percent
        // _PERCENT
    )
    memory = (
        max(capacity.memory_bytes - reserve.memory_bytes, 0) * node_class.memory_overcommit_percent
    )
    return [
        min(cpu, limited_max),
        min(memory // _PERCENT, limited_max),
        _capacity_after_reserve(capacity.disk_bytes, reserve.disk_bytes),
        _capacity_after_reserve(capacity.pids, reserve.pids),
        capacity.tasks_max,
        *(
            min(generic.get(kind, 0), limited_max)
            for kind in resources[len(BUILTIN_RESOURCE_NAMES) :]
        ),
    ]


def _capacity_after_reserve(reported: int, reserve: int) -> int:
    """Return an amount without the reserve; an amount that is not reported is not limited."""
    return min(max(reported - reserve, 0), UNLIMITED - 1) if reported else UNLIMITED


def _free_amounts(
    nodes: Sequence[PlacementNode], capacity: NDArray[np.int64], resources: tuple[str, ...]
) -> NDArray[np.int64]:
    """Return the free amounts, int64[n_nodes, n_resources], clipped to 64 bits."""
    numbers: dict[int, int] = {}  # by identity: services share their reservations
    demands: list[list[int]] = []
    entries: list[tuple[int, int, int]] = []
    for row, node in enumerate(nodes):
        for tasks in node.running_tasks:
            number = numbers.get(id(tasks.reservations))
            if number is None:
                number = numbers[id(tasks.reservations)] = len(demands)
                demands.append(
                    resource_amounts_of_kind(task_kind_of(tasks.reservations), resources)
                )
            entries.append((row, number, tasks.count))
    if not entries:
        return capacity.copy()
    total = sum(count for _, _, count in entries)
    if max(map(max, demands)) * total < -_FREE_AMOUNT_MIN:
        rows, kinds, counts = np.array(entries, dtype=np.int64).T
        used = np.zeros_like(capacity)
        np.add.at(used, rows, np.array(demands, dtype=np.int64)[kinds] * counts[:, None])
        return subtract_demand(capacity, used)
    remaining: list[list[int]] = capacity.tolist()
    for row, number, count in entries:
        remaining[row] = [
            have if have == UNLIMITED else have - amount * count
            for have, amount in zip(remaining[row], demands[number], strict=True)
        ]
    return np.array(
        [[max(have, _FREE_AMOUNT_MIN) for have in row] for row in remaining], dtype=np.int64
    )


def _free_gpu_millis(node: PlacementNode) -> list[int]:
    """Return the free part of each device, in thousandths."""
    gpus = node.capacity.gpus
    free = [GPU_MILLIS_WHOLE] * len(gpus)
    number = {gpu.id: index for index, gpu in enumerate(gpus)}
    unassigned: list[GpuRequest] = []
    for tasks in node.running_tasks:
        request = tasks.reservations.gpu
        if request is None:
            continue
        for device_ids in tasks.gpu_ids:
            for device_id in device_ids:
                if device_id in number:
                    free[number[device_id]] -= request.millis_per_gpu
        unassigned += [request] * (tasks.count - len(tasks.gpu_ids))
    for request in sorted(
        unassigned, key=lambda gpu_request: (-gpu_request.millis_per_gpu, -gpu_request.count)
    ):
        for _ in range(min(request.count, len(gpus))):
            fitting = [
                (have, index)
                for index, have in enumerate(free)
                if have >= request.millis_per_gpu
                and (not request.models or gpus[index].model in request.models)
            ]
            have, index = min(fitting, default=(max(free), free.index(max(free))))
            free[index] = have - request.millis_per_gpu
    return [max(have, 0) for have in free]


# ---- tallies -------------------------------------------------------------------------------------


@dataclass(slots=True)
class _TaskTotals:
    """Sums over nodes that are not columns; mappings shared with other views are copied first."""

    replica_counts: dict[ServiceKey, TaskCountsByNode]
    services: dict[ServiceKey, ServiceSpec]
    anti_affinity_services: dict[ServiceKey, ServiceSpec]
    host_port_counts: dict[HostPortRange, TaskCountsByNode]
    task_counts_by_kind: dict[TaskKind, int]
    task_count: int
    copied_keys: set[object] = field(default_factory=set)
    kind_by_reservations_id: dict[int, tuple[TaskKind, ResourceReservations]] = field(
        default_factory=dict
    )

    def replace_tasks(
        self, node_id: NodeId, removed: Sequence[RunningTasks], added: Sequence[RunningTasks]
    ) -> int:
        """Replace running tasks of a node; return the net number of changed tasks, by kind."""
        change: dict[TaskKind, int] = {}
        for sign, shares in ((-1, removed), (1, added)):
            self.add_tasks(node_id, shares, sign)
            for tasks in shares:
                kind = self._cached_task_kind(tasks.reservations)
                change[kind] = change.get(kind, 0) + tasks.count * sign
        return sum(map(abs, change.values()))

    def add_tasks(self, node_id: NodeId, shares: Sequence[RunningTasks], sign: int) -> None:
        """Add (1) or subtract (-1) tasks of a node."""
        for tasks in shares:
            count = tasks.count * sign
            self.task_count += count
            kind = self._cached_task_kind(tasks.reservations)
            self.task_counts_by_kind[kind] = self.task_counts_by_kind.get(kind, 0) + count
            if not self.task_counts_by_kind[kind]:
                del self.task_counts_by_kind[kind]
            self._add_to_node_count(self.replica_counts, tasks.service, node_id, count)
            if tasks.spec is None:
                continue
            self.services.pop(tasks.service, None)
            self.anti_affinity_services.pop(tasks.service, None)
            if tasks.service in self.replica_counts:
                self.services[tasks.service] = tasks.spec
                if has_required_anti_affinity(tasks.spec):
                    self.anti_affinity_services[tasks.service] = tasks.spec
            if tasks.spec.ports:
                for use in host_ports(tasks.spec):
                    self._add_to_node_count(self.host_port_counts, use, node_id, count)

    def _cached_task_kind(self, reservations: ResourceReservations) -> TaskKind:
        cached = self.kind_by_reservations_id.get(id(reservations))
        if cached is None:
            cached = self.kind_by_reservations_id[id(reservations)] = (
                task_kind_of(reservations),
                reservations,
            )
        return cached[0]

    def _add_to_node_count[Key: Hashable](
        self, counts: dict[Key, TaskCountsByNode], key: Key, node_id: NodeId, count: int
    ) -> None:
        """Add to one count; zero counts are removed."""
        by_node = counts.get(key)
        if by_node is None or key not in self.copied_keys:
            by_node = counts[key] = dict(by_node or {})
            self.copied_keys.add(key)
        assert isinstance(by_node, dict)
        total = by_node.get(node_id, 0) + count
        if total:
            by_node[node_id] = total
        else:
            del by_node[node_id]
            if not by_node:
                del counts[key]
                self.copied_keys.discard(key)
