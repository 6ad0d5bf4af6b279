"""Tracks free capacity and ranks nodes while a round places its tasks.

`PlacementState` is the only mutable part of placement: a copy of a view's columns, which decreases
as tasks are placed. For each kind of task it keeps one integer per node, its *rank* (lower is
better). From the high bits down, a rank holds the price, the bin-packing score, and whether the
node is unused; it is `INFEASIBLE_RANK` where the task does not fit. A rank depends only on its own
node, so only changed nodes are ranked again. Service-specific terms are added above the price while
a group is placed: the node's excess replicas, and the service's preferences.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from dray.model import PackingPolicy, ServiceKey, ServiceSpec
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cache import CachedColumns
from dray.scheduler.planning.placement.columns.cluster import (
    UNLIMITED,
    PlacementView,
    TaskCountsByNode,
    subtract_demand,
)
from dray.scheduler.planning.placement.columns.filters import AttributeMasks, attribute_masks
from dray.scheduler.planning.placement.columns.request import (
    GPU_MODELS_MAX,
    Scoring,
    TaskGroup,
    TaskRequest,
    build_request,
    gpu_demand,
)
from dray.scheduler.planning.placement.columns.room import (
    CPU,
    MEMORY,
    RoomRule,
    score_load,
)
from dray.scheduler.planning.placement.needs import Need
from dray.scheduler.planning.placement.node import (
    TASK_COUNT_COLUMN,
    HostPortRange,
    TaskKind,
    has_required_anti_affinity,
    resource_amounts_of_kind,
    task_kind_of,
)
from dray.scheduler.planning.placement.score import (
    ScoringColumns,
    TaskMix,
    build_task_mix,
    capacity_value,
    choose_gpus,
    free_amounts_for_scoring,
    gpu_free_after_placement,
    quantize_value_loss,
)

INFEASIBLE_RANK: Final = 2**62
"""Rank of a node on which the task does not fit."""

PRICE_BIT_SHIFT: Final = 25
"""Position of prices in a rank, above the score's 24 bits and one bit for unused nodes."""

DISTINCT_PRICES_MAX: Final = 2**14
"""Distinct prices in a rank; more expensive nodes count as the last of them."""

EXCESS_REPLICAS_BIT_SHIFT: Final = 39
"""Position of the replicas that a node has beyond its share: they outweigh prices."""

EXCESS_REPLICAS_MAX: Final = 2**9 - 1
"""The largest excess replica count in a rank; more than a node runs tasks."""

PREFERENCE_COST_BIT_SHIFT: Final = 48
"""Position of preferences in a rank: they outweigh excess replicas."""

PREFERENCE_COST_MAX: Final = 2**14 - 1
"""The largest preference cost in a rank: 163 preferences of maximum weight."""

RANK_UNFILTERED_ROWS_MAX: Final = 256
"""Up to this number all rows are ranked, even where the task does not fit: that is faster."""

ROOM_TASKS_MAX: Final = 2**40  # stands for any number
SCORE_MAX: Final = 2**24 - 1
SPREAD_SCORE_RESOLUTION: Final = 2**20
"""Resolution of the free share of CPU and memory for the policy SPREAD."""

RUNNING_TO_NEW_TASKS_RATIO_MIN: Final = 8
"""A round with at most 1/N as many new tasks as running ones scores by the running task mix."""

_CAPACITY_CACHE_KEY: Final = "board"  # key of the capacity columns in the view cache


class TaskCountsByRow[Key: Hashable]:
    """Numbers of tasks by a key and row, starting from a view's; copied on first use."""

    def __init__(self, base: Mapping[Key, TaskCountsByNode], rows: Mapping[NodeId, int]) -> None:
        """Begin with the view's counts."""
        self._initial_counts = base
        self._rows = rows
        self._counts: dict[Key, dict[int, int]] = {}
        self._deferred_additions: dict[Key, list[tuple[int, int]]] = {}  # added on first use

    def __getitem__(self, key: Key) -> dict[int, int]:
        """Return the counts by row; zero counts are absent."""
        counts = self._counts.get(key)
        if counts is None:
            by_node = self._initial_counts.get(key, {})
            counts = self._counts[key] = {self._rows[node_id]: n for node_id, n in by_node.items()}
            for row, count in self._deferred_additions.pop(key, ()):
                self.add(key, row, count)
        return counts

    def count_upper_bound(self, key: Key) -> int:
        """Return an upper bound of the counts of a key on any row."""
        if key in self._counts:
            return max(self._counts[key].values(), default=0)
        added = sum(max(count, 0) for _, count in self._deferred_additions.get(key, ()))
        return max(self._initial_counts.get(key, {}).values(), default=0) + added

    def all_keys(self) -> Iterable[Key]:
        """Return all keys that have or had a count, in no order."""
        return self._initial_counts.keys() | self._counts.keys() | self._deferred_additions.keys()

    def add(self, key: Key, row: int, count: int) -> None:
        """Add to a count."""
        counts = self._counts.get(key)
        if counts is None:
            self._deferred_additions.setdefault(key, []).append((row, count))
            return
        counts[row] = counts.get(row, 0) + count
        if not counts[row]:
            del counts[row]


@dataclass(frozen=True, slots=True)
class Allocation:
    """A record of placed tasks, for undoing.

    Attributes:
        request: The requests of each.
        rows: Each once.
        task_counts: Tasks on each.
        gpu_allocations: Row and device of every share of a GPU.
    """

    service: ServiceKey
    request: TaskRequest
    rows: list[int]
    task_counts: list[int]
    gpu_allocations: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class ScoringInputs:
    """The task mix to score by, and the resource columns (intp[n]) that its kinds use."""

    mix: TaskMix
    resource_columns: NDArray[np.intp]


class NodeRanking:
    """Ranks of one kind of task.

    Attributes:
        request: The task.
        scored_amounts: float64[n_scored], its amounts of the scored resources.
        allowed_nodes: bool[n_nodes], where it may run at all.
        ranks: int64[n_nodes]; `INFEASIBLE_RANK` where they are stale.
        value_after_task: float64[n_nodes], the value of each node after it has taken one.
        is_stale: bool[n_nodes], where the node has changed and has no rank yet.
        applied_change_count: How many entries of the changed-rows log the ranks reflect.
    """

    __slots__ = (
        "allowed_nodes",
        "applied_change_count",
        "is_stale",
        "ranks",
        "request",
        "scored_amounts",
        "value_after_task",
    )

    def __init__(
        self,
        request: TaskRequest,
        scored: NDArray[np.intp],
        allowed: NDArray[np.bool_],
        ranks: NDArray[np.int64],
        after: NDArray[np.float64],
        is_stale: NDArray[np.bool_],
    ) -> None:
        """Keep the columns; they are changed in place."""
        self.request = request
        self.scored_amounts = request.amounts[scored].astype(np.float64)
        self.allowed_nodes = allowed
        self.ranks = ranks
        self.value_after_task = after
        self.is_stale = is_stale
        self.applied_change_count = 0

    def invalidate(self, rows: NDArray[np.intp]) -> None:
        """Mark the ranks of these rows as stale."""
        self.is_stale[rows] = True
        self.ranks[rows] = INFEASIBLE_RANK


class FreeCapacityTable:
    """The free amounts, and the ranking of nodes by them.

    Attributes:
        free: int64[n_nodes, n_resources].
        room: float64[n_nodes, 2].
        gpu_free: int64[n_nodes, n_devices].
        capacity_values: float64[n_nodes], the value of the free amounts for the mix; NaN: not
            computed.
        scored_columns: intp[n_scored], the resources that the score uses.
        scored_free_amounts: float64[n_nodes, n_scored], their free amounts in the score's form.
        rank_offsets: int64[n_nodes], the other parts of a rank: the price, and 1 for unused nodes.
        has_uncomputed_values: Some values are not computed.
    """

    def __init__(
        self,
        view: PlacementView,
        scoring: ScoringInputs,
        kept: tuple[CachedColumns, NDArray[np.intp]] | None,
    ) -> None:
        """Begin with a view.

        Args:
            kept: Columns of another view's board, and the rows that differ, or None.
        """
        self.scored_columns = scoring.resource_columns
        self._view = view
        self._task_mix = scoring.mix
        self.room = view.room.copy()
        self._gpu_model_by_node = (
            np.minimum(view.gpu_model[:, 0], GPU_MODELS_MAX) if view.gpu_model.size else None
        )
        if kept is None:
            self.free = free = view.free.copy(order="K")
            self.gpu_free = view.gpu_free.copy()
            self.capacity_values = np.full(len(free), np.nan)
            self.scored_free_amounts = free_amounts_for_scoring(free[:, scoring.resource_columns])
            prices = view.attributes.price_ranks(view.rules.price_label)
            prices = np.minimum(prices, DISTINCT_PRICES_MAX - 1) << PRICE_BIT_SHIFT
            self.rank_offsets = prices | (
                free[:, TASK_COUNT_COLUMN] >= view.capacity[:, TASK_COUNT_COLUMN]
            )
        else:
            (
                self.free,
                self.gpu_free,
                self.capacity_values,
                self.scored_free_amounts,
                self.rank_offsets,
            ) = kept[0].columns
            self.reset_rows_from_view(view, kept[1])
        self.has_uncomputed_values = True

    @property
    def cacheable_columns(self) -> tuple[NDArray[Any], ...]:
        """The columns, for the board of a later view."""
        return (
            self.free,
            self.gpu_free,
            self.capacity_values,
            self.scored_free_amounts,
            self.rank_offsets,
        )

    def reset_rows_from_view(self, view: PlacementView, rows: NDArray[np.intp]) -> None:
        """Take the amounts of some rows from a view."""
        self.free[rows] = view.free[rows]
        self.gpu_free[rows] = view.gpu_free[rows]
        self.refresh_derived_columns(rows)

    def fits_one_task(self, request: TaskRequest, rows: NDArray[np.intp]) -> NDArray[np.bool_]:
        """Return the rows with room for one more task: bool[n_rows]."""
        fits: NDArray[np.bool_] = (
            self.free.T[TASK_COUNT_COLUMN][rows] > 0
            if len(request.requested_columns) == 1  # it reserves nothing
            else np.logical_and.reduce(self.free[rows] >= request.free_amounts_min, axis=1)
        )
        if request.gpu is not None:
            devices = self.usable_gpu_millis(request, rows)
            fits &= has_enough_gpus(devices, request.gpu.count, request.gpu.millis_per_gpu)
        return fits

    def usable_gpu_millis(
        self, request: TaskRequest, rows: NDArray[np.intp] | slice
    ) -> NDArray[np.int64]:
        """Return the free part of usable devices, -1 for others: int64[n_rows, n_devices]."""
        devices = self.gpu_free[rows]
        if request.allowed_gpu_models is None or not devices.size:
            return devices
        return np.where(request.allowed_gpu_models[self._view.gpu_model[rows]], devices, -1)

    def update_ranks(self, kind: NodeRanking, rows: NDArray[np.intp]) -> None:
        """Compute the ranks of some rows for a kind of task."""
        kind.is_stale[rows] = False
        fits = self.fits_one_task(kind.request, rows)
        fits &= kind.allowed_nodes[rows]
        is_cheap = len(rows) <= RANK_UNFILTERED_ROWS_MAX or kind.request.scoring is not Scoring.PACK
        if is_cheap and (kind.request.gpu is None or self._gpu_model_by_node is not None):
            kind.ranks[rows] = np.where(fits, self._compute_ranks(kind, rows), INFEASIBLE_RANK)
            return
        kind.ranks[rows] = INFEASIBLE_RANK
        if fits.any():
            kind.ranks[rows[fits]] = self._compute_ranks(kind, rows[fits])

    def _compute_ranks(self, kind: NodeRanking, rows: NDArray[np.intp]) -> NDArray[np.int64]:
        """Return the rank of each row; it is only valid where the task fits."""
        request = kind.request
        if request.scoring is not Scoring.PACK:
            offsets = self.rank_offsets[rows]
            is_priced = request.scoring is Scoring.PRICE_AND_LOAD
            return (self.spread_score(request, rows) << 1) | (offsets if is_priced else offsets & 1)
        if self.has_uncomputed_values:
            self._compute_missing_values()
        free = self.scored_free_amounts[rows]
        free -= kind.scored_amounts
        after = self.value_of_free_capacity(
            rows, free, self.gpu_free_after_task(request, rows, self.gpu_free[rows])
        )
        kind.value_after_task[rows] = after
        return (quantize_value_loss(self.capacity_values[rows], after) << 1) | self.rank_offsets[
            rows
        ]

    def _compute_missing_values(self) -> None:
        """Compute the missing values."""
        rows = np.flatnonzero(np.isnan(self.capacity_values))
        self.capacity_values[rows] = self.value_of_free_capacity(
            rows, self.scored_free_amounts[rows], self.gpu_free[rows]
        )
        self.has_uncomputed_values = False

    def refresh_derived_columns(self, rows: NDArray[np.intp]) -> None:
        """Update the columns that depend on the free amounts of some rows."""
        if not len(rows):
            return
        free = self.free[rows]
        self.scored_free_amounts[rows] = free_amounts_for_scoring(free[:, self.scored_columns])
        self.capacity_values[rows] = np.nan
        self.has_uncomputed_values = True
        is_unused = free[:, TASK_COUNT_COLUMN] >= self._view.capacity[rows, TASK_COUNT_COLUMN]
        self.rank_offsets[rows] = (self.rank_offsets[rows] & -2) | is_unused

    def spread_score(
        self, request: TaskRequest, rows: NDArray[np.intp], earlier: NDArray[np.int64] | int = 0
    ) -> NDArray[np.int64]:
        """Return how full rows are with one more task, after `earlier` ones: int64[n_rows]."""
        added, capacity = earlier + 1, self._view.capacity.T  # single columns are indexed faster
        cpu_left, memory_left = (
            (self.room.T[column][rows] - added * request.need_row[column])
            / np.maximum(capacity[column][rows], 1)
            for column in (CPU, MEMORY)
        )
        if request.scoring is Scoring.SPREAD:
            score = (2 - (cpu_left + memory_left)) * SPREAD_SCORE_RESOLUTION
        else:
            counts = capacity[TASK_COUNT_COLUMN][rows] - self.free.T[TASK_COUNT_COLUMN][rows]
            score = score_load(1 - cpu_left, 1 - memory_left, counts + added)
        steps: NDArray[np.int64] = np.minimum(score, SCORE_MAX).astype(np.int64)
        return steps

    def count_room(
        self, request: TaskRequest, rows: NDArray[np.intp], rule: RoomRule
    ) -> NDArray[np.int64]:
        """Return how many more tasks a rule allows on each row: int64[n_rows]."""
        counts = np.full(len(rows), float(ROOM_TASKS_MAX))
        for column in _list_room_columns(request, rule):
            np.minimum(counts, self.room.T[column][rows] / request.need_row[column], out=counts)
        if rule <= RoomRule.NO_PRESSURE:
            counts[self._view.is_under_pressure[rows]] = 0
        whole: NDArray[np.int64] = np.maximum(counts, 0).astype(np.int64)
        return whole

    def has_room(self, request: TaskRequest, row: int) -> bool:
        """Return whether the strictest rule allows one more task on a row."""
        room, columns = (
            self.room[row].tolist(),
            _list_room_columns(request, RoomRule.CPU_AND_MEMORY),
        )
        fits = all(room[column] >= request.need[column] for column in columns)
        return fits and not self._view.is_under_pressure[row]

    def value_of_free_capacity(
        self, rows: NDArray[np.intp], free: NDArray[np.float64], devices: NDArray[np.int64]
    ) -> NDArray[np.float64]:
        """Return the value of given free amounts on these rows: float64[n_rows].

        Args:
            rows: The rows, for the models of their GPUs.
            free: float64[n_rows, n_scored].
            devices: int64[n_rows, n_devices].
        """
        models = (
            rows if self._gpu_model_by_node is None else self._gpu_model_by_node[rows]
        )  # not used without GPUs
        return capacity_value(free, devices, models, self._task_mix)

    def gpu_free_after_task(
        self, request: TaskRequest, rows: NDArray[np.intp], devices: NDArray[np.int64]
    ) -> NDArray[np.int64]:
        """Return the free parts of the devices after each row has taken a task that fits."""
        if request.gpu is None:
            return devices
        usable = devices
        if request.allowed_gpu_models is not None:
            usable = np.where(request.allowed_gpu_models[self._view.gpu_model[rows]], devices, -1)
        after = gpu_free_after_placement(usable, request.gpu.count, request.gpu.millis_per_gpu)
        return (
            after if request.allowed_gpu_models is None else np.where(usable >= 0, after, devices)
        )


def _list_room_columns(request: TaskRequest, rule: RoomRule) -> tuple[int, ...]:
    if rule is RoomRule.CPU_AND_MEMORY and not request.spec.task.reservations.cpu_millis:
        return CPU, MEMORY
    return () if rule in (RoomRule.NO_PRESSURE, RoomRule.ANY) else (MEMORY,)


def has_enough_gpus(devices: NDArray[np.int64], count: int, millis: int) -> NDArray[np.bool_]:
    """Return the rows with at least `count` devices that have `millis` left: bool[n_rows]."""
    enough: NDArray[np.bool_] = (devices >= millis).sum(axis=1) >= count
    return enough


class PlacementState:
    """The cluster with the tasks placed so far. Not thread-safe, unlike its view.

    Attributes:
        view: The cluster at the start.
        capacity_table: The free amounts.
        replica_counts: Numbers of tasks by service and row.
        host_port_counts: Numbers of tasks by port and row.
        services: Specifications of the placed services.
        anti_affinity_services: Services with a required anti-affinity, running or placed.
        allocations: The placed tasks, in order, for undoing.
        eviction_counts: Numbers of tasks that are to end in this round, by row and service.
        data_rows: The rows with unreplicated data, by project; None: no group has needed them yet.
        layouts: The planned row of each member of a project's group, by project.
        member_rows: The rows that such members have got in this round.
    """

    def __init__(self, view: PlacementView, groups: Iterable[TaskGroup] = ()) -> None:
        """Begin with a view.

        Args:
            groups: The groups to be placed, for the mix.
        """
        self.view = view
        scoring, self._uses_view_cache = _choose_scoring_inputs(view, groups)
        kept = (
            view.cache.check_out_columns(_CAPACITY_CACHE_KEY, view.cache_position)
            if self._uses_view_cache
            else None
        )
        self.capacity_table = FreeCapacityTable(view, scoring, kept)
        self.replica_counts = TaskCountsByRow(view.replica_counts, view.row_by_node_id)
        self.host_port_counts = TaskCountsByRow[HostPortRange](
            view.host_port_counts, view.row_by_node_id
        )
        self.services: dict[ServiceKey, ServiceSpec] = {}
        self.anti_affinity_services = dict(view.anti_affinity_services)
        self.allocations: list[Allocation] = []
        self.eviction_counts: dict[tuple[int, ServiceKey], int] = {}
        self.data_rows: dict[str, set[int]] | None = None
        self.layouts: dict[str, dict[ServiceKey, int]] = {}
        self.member_rows: dict[ServiceKey, int] = {}
        self._changed_rows: list[int] = []
        self._ranking_by_key: dict[Hashable, NodeRanking] = {}
        self._ranking_by_request_id: dict[int, NodeRanking] = {}  # for the requests cached below
        self._request_by_spec: dict[Hashable, TaskRequest] = {}

    def request_for(self, group: TaskGroup) -> TaskRequest:
        """Return the requests of a group's tasks."""
        return self.get_request(group.spec, group.need, group.project_policy)

    def get_request(
        self, spec: ServiceSpec, need: Need | None, policy: PackingPolicy = PackingPolicy.INHERIT
    ) -> TaskRequest:
        """Return the requests of a service's tasks, cached across views."""
        key = (id(spec), policy, need)
        request = self._request_by_spec.get(key)
        if request is None:  # the request keeps the spec alive, so its id is not reused
            request = self.view.cache.task_requests.get(key)
            if request is None:
                request = build_request(self.view, spec, policy, need)
                self.view.cache.cache_request(key, request)
            self._request_by_spec[key] = request
        return request

    def attribute_masks_for(self, request: TaskRequest) -> AttributeMasks:
        """Return the conditions on nodes' attributes."""
        return attribute_masks(self.view.attributes, request)

    def node_ranks(self, request: TaskRequest) -> NDArray[np.int64]:
        """Return the rank of every node for one more task: int64[n_nodes]. Not to be changed."""
        kind = self._ranking_for(request)
        rows = np.flatnonzero(kind.is_stale)
        if len(rows):
            self.capacity_table.update_ranks(kind, rows)
        return kind.ranks

    def is_feasible(self, request: TaskRequest, row: int) -> bool:
        """Return whether one more task may run on a row, without ranking the other rows."""
        kind, table = self._ranking_for(request), self.capacity_table
        if kind.is_stale[row]:
            rows = np.array([row], dtype=np.intp)
            if request.scoring is not Scoring.PACK:
                return bool(kind.allowed_nodes[row] and table.fits_one_task(request, rows)[0])
            table.update_ranks(kind, rows)  # an allocation reuses the value that this computes
        return bool(kind.ranks[row] < INFEASIBLE_RANK)

    def best_node_row(
        self, request: TaskRequest, barred: NDArray[np.intp] | None = None
    ) -> int | None:
        """Return the row with the lowest rank for one more task; None: there is none.

        Args:
            barred: Excluded rows, or None.
        """
        kind = self._ranking_for(request)
        if barred is None:
            return self._best_row(kind)
        ranks, is_stale = kind.ranks[barred], kind.is_stale[barred]
        kind.ranks[barred], kind.is_stale[barred] = INFEASIBLE_RANK, False
        row = self._best_row(kind)
        kind.ranks[barred], kind.is_stale[barred] = ranks, is_stale
        return row

    def node_mask(self, node_ids: Iterable[NodeId]) -> NDArray[np.bool_]:
        """Return a mask of these nodes: bool[n_nodes]."""
        mask = np.zeros(len(self.view.nodes), dtype=np.bool_)
        mask[
            [
                self.view.row_by_node_id[node_id]
                for node_id in node_ids
                if node_id in self.view.row_by_node_id
            ]
        ] = True
        return mask

    @contextmanager
    def restrict_to_nodes(self, request: TaskRequest, allowed: NDArray[np.bool_]) -> Iterator[None]:
        """Temporarily restrict a kind of task to the allowed nodes: bool[n_nodes]."""
        kind = self._ranking_for(request)
        barred = np.flatnonzero(~allowed)
        ranks, is_stale = kind.ranks[barred], kind.is_stale[barred]
        kind.ranks[barred], kind.is_stale[barred] = INFEASIBLE_RANK, False
        try:
            yield
        finally:
            kind.ranks[barred], kind.is_stale[barred] = ranks, is_stale

    def _best_row(self, kind: NodeRanking) -> int | None:
        """Return the row with the lowest rank; None: there is none.

        Of the changed rows, only those are ranked again whose price alone does not exclude them.
        """
        if not len(kind.ranks):
            return None
        row = int(kind.ranks.argmin())
        rows = kind.is_stale.nonzero()[0]
        if len(rows) and kind.request.scoring is Scoring.PACK:
            rows = rows[self.capacity_table.rank_offsets[rows] + (rows >= row) <= kind.ranks[row]]
        if len(rows):
            self.capacity_table.update_ranks(kind, rows)
            row = int(kind.ranks.argmin())
        return row if kind.ranks[row] < INFEASIBLE_RANK else None

    def _ranking_for(self, request: TaskRequest) -> NodeRanking:
        """Return the ranks of a kind of task, with those of changed rows marked as stale."""
        ranking = self._ranking_by_request_id.get(id(request))
        if ranking is None:
            ranking = self._ranking_by_key.get(request.ranking_key) or self._initial_ranking(
                request
            )
            self._ranking_by_key[request.ranking_key] = self._ranking_by_request_id[id(request)] = (
                ranking
            )
        if ranking.applied_change_count < len(self._changed_rows):
            ranking.invalidate(
                np.array(self._changed_rows[ranking.applied_change_count :], dtype=np.intp)
            )
            ranking.applied_change_count = len(self._changed_rows)
        return ranking

    def _initial_ranking(self, request: TaskRequest) -> NodeRanking:
        """Return the ranks at the start, from the view cache if it has them."""
        view, board = self.view, self.capacity_table
        allowed = self.attribute_masks_for(request).eligible_nodes & view.accepts_new
        taken = (
            view.cache.check_out_columns(request.ranking_key, view.cache_position)
            if self._uses_view_cache
            else None
        )
        if taken is not None:
            kept, rows = taken
            ranking = NodeRanking(request, board.scored_columns, allowed, *kept.columns)
            ranking.invalidate(rows)
            return ranking
        n_nodes = len(view.nodes)
        ranks = np.full(n_nodes, INFEASIBLE_RANK, dtype=np.int64)
        unknown, stale = np.full(n_nodes, np.nan), np.ones(n_nodes, dtype=np.bool_)
        ranking = NodeRanking(request, board.scored_columns, allowed, ranks, unknown, stale)
        ranking.applied_change_count = len(self._changed_rows)  # all rows are stale already
        return ranking

    def save_to_cache(self) -> None:
        """Cache the computed columns for later placements on this view or one derived from it.

        This object must not be used afterwards.
        """
        if not self._uses_view_cache:
            return
        lineage, position = self.view.cache, self.view.cache_position
        changed = np.array(sorted(set(self._changed_rows)), dtype=np.intp)
        for key, kind in self._ranking_by_key.items():
            kind.invalidate(changed)  # the view does not contain the placed tasks
            lineage.store_columns(
                key, CachedColumns((kind.ranks, kind.value_after_task, kind.is_stale), position)
            )
        self.capacity_table.reset_rows_from_view(self.view, changed)
        lineage.store_columns(
            _CAPACITY_CACHE_KEY, CachedColumns(self.capacity_table.cacheable_columns, position)
        )

    def allocate(
        self,
        group: TaskGroup,
        request: TaskRequest,
        rows: list[int],
        counts: list[int],
        devices: tuple[tuple[int, int], ...] = (),
    ) -> None:
        """Place tasks of a group; the caller has checked that they fit.

        Args:
            rows: The rows, each once.
            counts: Number of tasks on each.
            devices: Row and device of every share of a GPU; already subtracted.
        """
        allocation = Allocation(group.service, request, rows, counts, devices)
        self.allocations.append(allocation)
        self.services[group.service] = group.spec
        if request.affinities and has_required_anti_affinity(group.spec):
            self.anti_affinity_services[group.service] = group.spec
        if len(rows) == 1 and counts[0] == 1:
            self._apply_single_task_allocation(allocation, rows[0])
        else:
            self._apply_allocation(allocation, 1)

    def undo_allocations_since(self, mark: int) -> None:
        """Undo all placements after the first `mark` entries of `allocations`."""
        while len(self.allocations) > mark:
            allocation = self.allocations.pop()
            for row, device in allocation.gpu_allocations:
                assert allocation.request.gpu is not None
                self.capacity_table.gpu_free[row, device] += allocation.request.gpu.millis_per_gpu
            self._apply_allocation(allocation, -1)

    def release_task(self, group: TaskGroup, row: int) -> None:
        """Free the resources of one running task of a group on a node, except its GPUs."""
        self._apply_allocation(
            Allocation(group.service, self.request_for(group), [row], [1], ()), -1
        )

    def limit_free_capacity(
        self, row: int, free: NDArray[np.int64], devices: NDArray[np.int64]
    ) -> None:
        """Limit the free amounts of a node to these.

        Args:
            free: int64[n_resources].
            devices: int64[n_devices].
        """
        self.capacity_table.gpu_free[row] = devices
        self.capacity_table.free[row] = free
        self.capacity_table.refresh_derived_columns(np.array([row], dtype=np.intp))
        self._changed_rows.append(row)

    def _apply_single_task_allocation(self, allocation: Allocation, row: int) -> None:
        """Subtract one task, using the value that its ranking has computed."""
        board, request = self.capacity_table, allocation.request
        free = board.free
        for column in request.requested_columns:
            have = free[row, column]
            if have != UNLIMITED:
                free[row, column] = have - request.amounts[column]
        board.room[row] -= request.need_row
        kind = self._ranking_by_request_id[id(request)]
        scored_free = board.scored_free_amounts[row]
        scored_free -= kind.scored_amounts
        board.capacity_values[row] = after = kind.value_after_task[row]
        board.has_uncomputed_values |= bool(after != after)
        board.rank_offsets[row] &= -2
        self._changed_rows.append(row)
        self.replica_counts.add(allocation.service, row, 1)
        for use in request.required_host_ports:
            self.host_port_counts.add(use, row, 1)

    def _apply_allocation(self, allocation: Allocation, sign: int) -> None:
        board, request = self.capacity_table, allocation.request
        rows = np.array(allocation.rows, dtype=np.intp)
        taken = np.array(allocation.task_counts, dtype=np.int64)[:, None] * (request.amounts * sign)
        board.free[rows] = subtract_demand(board.free[rows], taken)
        board.room[rows] -= np.outer(allocation.task_counts, request.need_row * sign)
        board.refresh_derived_columns(rows)
        self._changed_rows += allocation.rows
        for row, count in zip(allocation.rows, allocation.task_counts, strict=True):
            self.replica_counts.add(allocation.service, row, count * sign)
            for use in request.required_host_ports:
                self.host_port_counts.add(use, row, count * sign)

    def allocate_gpus(self, request: TaskRequest, row: int) -> list[int]:
        """Choose the devices of one more task on a node where it fits, and subtract them."""
        if request.gpu is None:
            return []
        rows = np.array([row], dtype=np.intp)
        chosen = choose_gpus(
            self.capacity_table.usable_gpu_millis(request, rows)[0], request.demand
        ).tolist()
        self.capacity_table.gpu_free[row, chosen] -= request.gpu.millis_per_gpu
        return list(chosen)


# ---- the mix -------------------------------------------------------------------------------------


def _choose_scoring_inputs(
    view: PlacementView, groups: Iterable[TaskGroup]
) -> tuple[ScoringInputs, bool]:
    """Return the task mix to score by, and whether it is the one in the view cache."""
    arriving: dict[TaskKind, int] = {}
    for group in groups:
        kind = task_kind_of(group.spec.task.reservations)
        arriving[kind] = arriving.get(kind, 0) + len(group.slots)
    if sum(arriving.values()) * RUNNING_TO_NEW_TASKS_RATIO_MIN <= view.task_count:
        if view.cache.scoring is None:
            view.cache.scoring = _build_scoring_inputs(view, view.task_counts_by_kind)
        kept: ScoringInputs = view.cache.scoring
        return kept, True
    kinds = dict(view.task_counts_by_kind)
    for kind, count in arriving.items():
        kinds[kind] = kinds.get(kind, 0) + count
    return _build_scoring_inputs(view, kinds), False


def _build_scoring_inputs(view: PlacementView, kinds: Mapping[TaskKind, int]) -> ScoringInputs:
    """Return the mix of these kinds; their order does not matter."""
    ordered = sorted(kinds.items(), key=lambda item: (-item[1], repr(item[0])))
    amounts = np.array(
        [resource_amounts_of_kind(kind, view.resource_names) for kind, _ in ordered], dtype=np.int64
    )
    amounts = amounts.reshape(len(ordered), len(view.resource_names))
    asked: NDArray[np.bool_] = np.asarray(amounts.any(axis=0))
    asked[TASK_COUNT_COLUMN] = False
    columns = np.flatnonzero(asked) if asked.any() else np.array([0])
    demands = [
        gpu_demand(view.gpu_model_names, kind.gpu, amounts[number, columns])
        for number, (kind, _) in enumerate(ordered)
    ]
    has_gpus = view.gpu_model.size > 0
    model = view.gpu_model[:, 0] if has_gpus else np.zeros(len(view.nodes), dtype=np.int64)
    seen = ScoringColumns(view.capacity[:, columns], view.free[:, columns], view.gpu_free, model)
    return ScoringInputs(
        build_task_mix(seen, demands, [float(count) for _, count in ordered]), columns
    )
