"""Builds and incrementally updates `ClusterView`: node resources as numpy columns for placement."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias, TypeVar

from dray.model import (
    GPU_MILLIS_WHOLE,
    GpuRequest,
    ResourceReservations,
    ServiceKey,
    ServiceSpec,
)
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.attributes import NodeAttributes
from dray.scheduler.planning.placement.columns.view_cache import ViewCache
from dray.scheduler.planning.placement.node import (
    RESOURCES,
    NodeClass,
    NodeRows,
    PlacementNode,
    PlacementRules,
    PortUse,
    RunningTasks,
    TaskKind,
    has_required_anti_affinity,
    host_ports,
    kind_of,
    kind_row,
)

__all__ = [
    "UNLIMITED",
    "ClusterView",
    "NodeCounts",
    "cluster_view",
    "reservation_row",
    "subtract_demand",
    "update_view",
]

UNLIMITED: Final = 2**63 - 1  # the largest signed 64-bit integer
"""Free amount of a resource that the node is not limited in; it never decreases."""

_FREE_AMOUNT_MIN: Final = -(2**62)  # larger deficits are clipped; real ones are far smaller
_PERCENT: Final = 100


_Dtype = TypeVar("_Dtype", bound="np.generic")
_Key = TypeVar("_Key", bound=Hashable)

NodeCounts: TypeAlias = Mapping[NodeId, int]


@dataclass(frozen=True, slots=True, eq=False)
class ClusterView:
    """An immutable view of the cluster; `update_view` returns an updated one.

    Attributes:
        nodes: The nodes, sorted by id; row i of every column is `nodes[i]`.
        rules: The operator's placement rules.
        rows: Row of each node.
        resources: Names of the resource columns: `RESOURCES`, then generic ones.
        capacity: int64[n_nodes, n_resources], in the units of `RESOURCES`, or counts.
        free: int64[n_nodes, n_resources]; negative when a node shrank below what it runs,
            `UNLIMITED` where the node is not limited.
        gpu_free: int64[n_nodes, n_devices], thousandths; -1 where the node has no such device.
        gpu_model: int64[n_nodes, n_devices], index into `models`; 0 where there is no device.
        models: GPU models, sorted.
        accepts_new: bool[n_nodes].
        replicas: Task counts of each service by node; zero counts are absent.
        services: The specifications of running services, as far as known.
        repellers: Those of them with a required anti-affinity.
        ports: Task counts of each host port, by node.
        kinds: Number of running tasks of each kind.
        tasks: Number of all running tasks.
        attributes: The node attributes that constraints and taints test, as columns.
        lineage: The cache shared with the views that this one was derived from.
        position: The index of this view in that cache's sequence of views.
        drift: Tasks added or removed since the cache was created.
    """

    nodes: NodeRows
    rules: PlacementRules
    rows: Mapping[NodeId, int]
    resources: tuple[str, ...]
    capacity: NDArray[np.int64]
    free: NDArray[np.int64]
    gpu_free: NDArray[np.int64]
    gpu_model: NDArray[np.int64]
    models: tuple[str, ...]
    accepts_new: NDArray[np.bool_]
    replicas: Mapping[ServiceKey, NodeCounts]
    services: Mapping[ServiceKey, ServiceSpec]
    repellers: Mapping[ServiceKey, ServiceSpec]
    ports: Mapping[PortUse, NodeCounts]
    kinds: Mapping[TaskKind, int]
    tasks: int
    attributes: NodeAttributes
    lineage: ViewCache = field(default_factory=ViewCache)
    position: int = 0
    drift: int = 0


def subtract_demand(free: NDArray[np.int64], demand: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return free amounts minus a demand; the last axis is resources."""
    return np.where(free == UNLIMITED, free, free - demand)


def reservation_row(
    reservations: ResourceReservations, resources: tuple[str, ...] = RESOURCES
) -> NDArray[np.int64]:
    """Return the amounts that one task takes, int64[n_resources]; unknown resources are left out.

    Args:
        reservations: What the task reserves.
        resources: Names of the columns.
    """
    return np.array(kind_row(kind_of(reservations), resources), dtype=np.int64)


def cluster_view(
    nodes: Sequence[PlacementNode], rules: PlacementRules | None = None
) -> ClusterView:
    """Return the columns of these nodes, sorted by node id; no two have the same id."""
    rules = rules or PlacementRules()
    ordered = tuple(sorted(nodes, key=lambda node: node.node_id))
    rows = {node.node_id: row for row, node in enumerate(ordered)}
    assert len(rows) == len(ordered), "a node is there twice"
    generic = sorted({resource.kind for node in ordered for resource in node.capacity.generic})
    resources = (*RESOURCES, *generic)
    models = tuple(sorted({gpu.model for node in ordered for gpu in node.capacity.gpus}))
    n_devices = max((len(node.capacity.gpus) for node in ordered), default=0)
    columns = _Columns(ordered, rules, resources, models, n_devices)
    totals = _Totals({}, {}, {}, {}, {}, 0)
    for node in ordered:
        totals.count(node.node_id, node.running, 1)
    held = NodeRows(ordered)
    return ClusterView(
        held,
        rules,
        rows,
        resources,
        columns.capacity,
        columns.free,
        columns.gpu_free,
        columns.gpu_model,
        models,
        np.array([node.accepts_new for node in ordered], dtype=np.bool_),
        totals.replicas,
        totals.services,
        totals.repellers,
        totals.ports,
        totals.kinds,
        totals.tasks,
        NodeAttributes(held),
    )


def update_view(
    view: ClusterView, changed: Iterable[PlacementNode], removed: Iterable[NodeId] = ()
) -> ClusterView:
    """Return the next view, with some nodes changed, at a cost that grows with the changes.

    Columns computed for the other nodes are kept. New nodes, removed nodes, and hardware that has
    no column yet cost a pass over all nodes.

    Args:
        view: The last view, which is not changed.
        changed: Changed and new nodes, each once.
        removed: Removed nodes.
    """
    updated = {node.node_id: node for node in changed}
    removed_ids = set(removed)
    if (
        removed_ids
        or not updated.keys() <= view.rows.keys()
        or not _has_columns_for(view, updated.values())
    ):
        kept = {node.node_id: node for node in view.nodes if node.node_id not in removed_ids}
        return cluster_view(list({**kept, **updated}.values()), view.rules)
    change = _compute_delta(view, updated)
    cache, position = ViewCache(), 0
    drift = view.drift + change.turnover
    if change.same_attributes:
        cache, position = view.lineage.record_update(view.position, change.rows, drift, view.tasks)
    accepts_new = view.accepts_new.copy()
    accepts_new[change.rows] = [change.nodes[row].accepts_new for row in change.rows]
    recomputed = [change.nodes[row] for row in change.anew]
    capacity, free, gpu_free, gpu_model = _recompute_rows(view, change.free, recomputed)
    totals = change.tally
    return ClusterView(
        change.nodes,
        view.rules,
        view.rows,
        view.resources,
        capacity,
        free,
        gpu_free,
        gpu_model,
        view.models,
        accepts_new,
        totals.replicas,
        totals.services,
        totals.repellers,
        totals.ports,
        totals.kinds,
        totals.tasks,
        view.attributes if change.same_attributes else NodeAttributes(change.nodes),
        cache,
        position,
        drift if position else 0,
    )


@dataclass(frozen=True, slots=True)
class _ViewDelta:
    """The difference between two views with the same nodes and columns.

    Attributes:
        rows: intp[n], the changed rows, ascending.
        nodes: All nodes of the next view.
        free: int64[n_nodes, n_resources], correct except for the rows in `anew`.
        anew: Rows to compute again: their hardware may have changed, or amounts were clipped.
        tally: The sums of the next view.
        turnover: Number of tasks that came or went.
        same_attributes: What constraints and taints are about is unchanged.
    """

    rows: NDArray[np.intp]
    nodes: NodeRows
    free: NDArray[np.int64]
    anew: tuple[int, ...]
    tally: _Totals
    turnover: int
    same_attributes: bool


def _compute_delta(view: ClusterView, updated: Mapping[NodeId, PlacementNode]) -> _ViewDelta:
    """Return the difference that changed nodes make to a view."""
    changed = {view.rows[node_id]: node for node_id, node in updated.items()}
    rows = sorted(changed)
    totals = _Totals(
        dict(view.replicas),
        dict(view.services),
        dict(view.repellers),
        dict(view.ports),
        dict(view.kinds),
        view.tasks,
    )
    same_attributes = True
    turnover = 0
    free = view.free.copy(order="K")
    anew: list[int] = []
    for row in rows:
        old, new = view.nodes[row], changed[row]
        same_attributes &= _attribute_fingerprint(old) == _attribute_fingerprint(new)
        removed, added = _diff_running_tasks(old.running, new.running)
        turnover += totals.replace(new.node_id, removed, added)
        is_same = old.capacity == new.capacity and old.labels == new.labels
        amounts = _adjust_free_capacity(free[row].tolist(), removed, added, view.resources)
        if is_same and amounts is not None and not new.capacity.gpus:
            free[row] = amounts
        else:
            anew.append(row)
    return _ViewDelta(
        np.array(rows, dtype=np.intp),
        view.nodes.replaced(changed),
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
            amounts = kind_row(kind_of(tasks.reservations), resources)
            free = [
                have if have == UNLIMITED else have + sign * tasks.count * amount
                for have, amount in zip(free, amounts, strict=True)
            ]
            if min(free) <= _FREE_AMOUNT_MIN:
                return None
    return free if min(free) > _FREE_AMOUNT_MIN else None


# ---- columns -------------------------------------------------------------------------------------


def _recompute_rows(
    view: ClusterView, free: NDArray[np.int64], nodes: list[PlacementNode]
) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64], NDArray[np.int64]]:
    """Return capacity, free, gpu_free and gpu_model with the rows of some nodes computed again.

    Args:
        view: The last view.
        free: int64[n_nodes, n_resources], changed in place.
        nodes: The nodes.
    """
    if not nodes:
        return view.capacity, free, view.gpu_free, view.gpu_model
    columns = _Columns(nodes, view.rules, view.resources, view.models, view.gpu_free.shape[1])
    rows = np.array([view.rows[node.node_id] for node in nodes], dtype=np.intp)
    free[rows] = columns.free
    return (
        _with_replaced_rows(view.capacity, rows, columns.capacity),
        free,
        _with_replaced_rows(view.gpu_free, rows, columns.gpu_free),
        _with_replaced_rows(view.gpu_model, rows, columns.gpu_model),
    )


def _with_replaced_rows(
    column: NDArray[_Dtype], rows: NDArray[np.intp], values: NDArray[_Dtype]
) -> NDArray[_Dtype]:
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
        node.knows_placeholders,
        node.guards_singletons,
        node.availability,
    )


def _has_columns_for(view: ClusterView, nodes: Iterable[PlacementNode]) -> bool:
    """Return whether the view has columns for all hardware of these nodes."""
    for node in nodes:
        if not {resource.kind for resource in node.capacity.generic} <= set(view.resources):
            return False
        if not {gpu.model for gpu in node.capacity.gpus} <= set(view.models):
            return False
        if len(node.capacity.gpus) > view.gpu_free.shape[1]:
            return False
    return True


class _Columns:
    """The columns of some nodes, in their order: see `ClusterView`."""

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
    reserve = node_class.reserve
    generic = {resource.kind: resource.quantity for resource in capacity.generic}
    cpu = max(capacity.cpu_millis - reserve.cpu_millis, 0) * node_class.cpu_percent // _PERCENT
    memory = max(capacity.memory_bytes - reserve.memory_bytes, 0) * node_class.memory_percent
    return [
        min(cpu, limited_max),
        min(memory // _PERCENT, limited_max),
        _capacity_after_reserve(capacity.disk_bytes, reserve.disk_bytes),
        _capacity_after_reserve(capacity.pids, reserve.pids),
        capacity.tasks_max,
        *(min(generic.get(kind, 0), limited_max) for kind in resources[len(RESOURCES) :]),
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
        for tasks in node.running:
            number = numbers.get(id(tasks.reservations))
            if number is None:
                number = numbers[id(tasks.reservations)] = len(demands)
                demands.append(kind_row(kind_of(tasks.reservations), resources))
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
    for tasks in node.running:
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
class _Totals:
    """Sums over nodes that are not columns; mappings shared with other views are copied first."""

    replicas: dict[ServiceKey, NodeCounts]
    services: dict[ServiceKey, ServiceSpec]
    repellers: dict[ServiceKey, ServiceSpec]
    ports: dict[PortUse, NodeCounts]
    kinds: dict[TaskKind, int]
    tasks: int
    owned: set[object] = field(default_factory=set)
    known: dict[int, tuple[TaskKind, ResourceReservations]] = field(default_factory=dict)

    def replace(
        self, node_id: NodeId, removed: Sequence[RunningTasks], added: Sequence[RunningTasks]
    ) -> int:
        """Replace running tasks of a node; return the net number of changed tasks, by kind."""
        change: dict[TaskKind, int] = {}
        for sign, shares in ((-1, removed), (1, added)):
            self.count(node_id, shares, sign)
            for tasks in shares:
                kind = self._cached_task_kind(tasks.reservations)
                change[kind] = change.get(kind, 0) + tasks.count * sign
        return sum(map(abs, change.values()))

    def count(self, node_id: NodeId, shares: Sequence[RunningTasks], sign: int) -> None:
        """Add (1) or subtract (-1) tasks of a node."""
        for tasks in shares:
            count = tasks.count * sign
            self.tasks += count
            kind = self._cached_task_kind(tasks.reservations)
            self.kinds[kind] = self.kinds.get(kind, 0) + count
            if not self.kinds[kind]:
                del self.kinds[kind]
            self._add_to_node_count(self.replicas, tasks.service, node_id, count)
            if tasks.spec is None:
                continue
            self.services.pop(tasks.service, None)
            self.repellers.pop(tasks.service, None)
            if tasks.service in self.replicas:
                self.services[tasks.service] = tasks.spec
                if has_required_anti_affinity(tasks.spec):
                    self.repellers[tasks.service] = tasks.spec
            if tasks.spec.ports:
                for use in host_ports(tasks.spec):
                    self._add_to_node_count(self.ports, use, node_id, count)

    def _cached_task_kind(self, reservations: ResourceReservations) -> TaskKind:
        cached = self.known.get(id(reservations))
        if cached is None:
            cached = self.known[id(reservations)] = (kind_of(reservations), reservations)
        return cached[0]

    def _add_to_node_count(
        self, counts: dict[_Key, NodeCounts], key: _Key, node_id: NodeId, count: int
    ) -> None:
        """Add to one count; zero counts are removed."""
        by_node = counts.get(key)
        if by_node is None or key not in self.owned:
            by_node = counts[key] = dict(by_node or {})
            self.owned.add(key)
        assert isinstance(by_node, dict)
        total = by_node.get(node_id, 0) + count
        if total:
            by_node[node_id] = total
        else:
            del by_node[node_id]
            if not by_node:
                del counts[key]
                self.owned.discard(key)
