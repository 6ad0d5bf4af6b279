"""Places all tasks of one group in a vectorized batch, in time that grows with the nodes only.

The result is the same as placing the tasks one by one, each on the node that ranks first at its
turn. The tasks of a group are alike, so the rank that the first, second … task would meet on a node
can be computed in advance: an *entry* for each. A node's next entry is taken when its rank is the
lowest of all nodes' next ones; hence entries are taken in the order of the highest rank up to them
on their node. Only as many of the best nodes as necessary are computed so far ahead.

Preferences that outweigh ranks are applied afterwards, the last one first: each sorts the entries
by the number of replicas that their branch (a zone, a rack, the node itself) has by then.

A node's *share* is what a service may lose with it: one replica, or a tenth of them. Most groups
are placed with no more than that on any node; only what is left then, and groups with preferences
that outweigh it, have entries beyond the share.

Nodes with room (`columns/room.py`) are tried first. What is left goes to the least loaded of the
others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

from dray.cluster.node_attributes import NODE_LABELS
from dray.model import GPU_MILLIS_WHOLE, PackingPolicy
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import UNLIMITED, subtract_demand
from dray.scheduler.planning.placement.columns.request import Scoring, TaskGroup, TaskRequest
from dray.scheduler.planning.placement.columns.room import (
    RoomRule,
)
from dray.scheduler.planning.placement.conditions import (
    AffinityEffect,
    TopologyDomainLimit,
    evaluate_affinities,
    host_port_capacity,
)
from dray.scheduler.planning.placement.node import TASK_COUNT_COLUMN
from dray.scheduler.planning.placement.placement_state import (
    EXCESS_REPLICAS_BIT_SHIFT,
    EXCESS_REPLICAS_MAX,
    INFEASIBLE_RANK,
    PREFERENCE_COST_BIT_SHIFT,
    PREFERENCE_COST_MAX,
    PRICE_BIT_SHIFT,
    FreeCapacityTable,
    PlacementState,
)
from dray.scheduler.planning.placement.result import NodeChoice
from dray.scheduler.planning.placement.score import free_amounts_for_scoring, quantize_value_loss

SCORING_BATCH_SIZE: Final = 2**14
"""Entries whose steps are computed at once, to limit memory."""

EXAMINED_ROWS_MIN: Final = 64
TASKS_PER_EXAMINED_ROW: Final = 8
"""Rows examined first: `EXAMINED_ROWS_MIN`, and one per `TASKS_PER_EXAMINED_ROW` tasks."""

EXAMINED_ROWS_GROWTH_FACTOR: Final = 4
"""Factor by which more rows are examined when those were not enough."""

_SCORE_BITS_MASK: Final = 2**PRICE_BIT_SHIFT - 1
_REPLICAS_PER_NODE_DIVISOR: Final = 10
_LOAD_SCORINGS: Final = frozenset({Scoring.LOAD, Scoring.PRICE_AND_LOAD})


@dataclass(frozen=True, slots=True)
class _ReplicaLimits:
    """What holds while a group is placed; each phase places what the last one has left.

    Attributes:
        per_node_max: Replicas of the service on one node.
        per_zone_max: The same in one zone. Without it the zone with the fewest comes first.
        may_exceed_node_target: Nodes may get more than their share, which counts more than their
            price.
    """

    per_node_max: int = UNLIMITED
    per_zone_max: int = UNLIMITED
    may_exceed_node_target: bool = False


_NO_REPLICA_LIMITS: Final = (_ReplicaLimits(),)


@dataclass(frozen=True, slots=True)
class GroupPlacement:
    """The placement of a group's first tasks; the remaining ones do not fit.

    Attributes:
        node_rows: Row of each task, in the order of the slots.
        gpu_indices: GPU indices of each task; empty without GPUs.
        choices: What decided the row of each task.
    """

    node_rows: list[int]
    gpu_indices: list[list[int]]
    choices: list[NodeChoice] = field(default_factory=list)


def replicas_per_domain_max(replicas_wanted: int) -> int:
    """Return the most replicas of a service in one zone, or on one node, while another has room.

    That is half of them, rounded up.
    """
    return (replicas_wanted + 1) // 2


def replicas_per_node_target(replicas_wanted: int) -> int:
    """Return the most replicas of a service that should be lost with one node.

    That is a tenth of them, or one.
    """
    return max(1, replicas_wanted // _REPLICAS_PER_NODE_DIVISOR)


def zone_by_node(placement_state: PlacementState) -> NDArray[np.intp] | None:
    """Return the zone of each node, intp[n_nodes]; None when all are in one."""
    column = placement_state.view.attributes.encode_attribute(
        NODE_LABELS + placement_state.view.rules.zone_label
    )
    assert column is not None
    codes, numbers = column
    return codes if len(numbers) > 1 else None


def spread_domains_by_level(
    placement_state: PlacementState, spread_over: tuple[str, ...]
) -> list[NDArray[np.intp]]:
    """Return, for each attribute to spread over, the branch that each node is in: intp[n_nodes].

    Nodes are in one branch when they agree in that attribute and in all before it. Nodes without
    the label share a branch.
    """
    attributes = placement_state.view.attributes
    cached: list[NDArray[np.intp]] | None = attributes.cached_values.get(("branches", spread_over))
    if cached is not None:
        return cached
    levels: list[NDArray[np.intp]] = []
    path = np.zeros(len(placement_state.view.nodes), dtype=np.intp)
    for key in spread_over:
        read = attributes.encode_attribute(key)
        if read is not None:  # unknown ones refuse all nodes
            path = np.unique(path * len(read[1]) + read[0], return_inverse=True)[1].astype(np.intp)
            levels.append(path)
    attributes.cache_value(("branches", spread_over), levels)
    return levels


def place_group(placement_state: PlacementState, group: TaskGroup) -> GroupPlacement:
    """Place as many tasks of a group as fit, and return their nodes."""
    request = placement_state.request_for(group)
    affinity = evaluate_affinities(placement_state, group, request)
    count = len(group.slots)
    phases = _replica_limit_phases(placement_state, group, request)
    if (
        count == 1
        and affinity is None
        and not group.stopped_on
        and not request.required_host_ports
        and not request.spec.placement.spread_over
    ):
        row = _choose_single_row(placement_state, group, request, phases[0])
        if row is not None and placement_state.capacity_table.has_room(request, row):
            result = _reserve_for_one_task(placement_state, group, request, row)
            result.choices.append(_name_choice(group, request, RoomRule.CPU_AND_MEMORY))
            return result
    result = GroupPlacement([], [])
    rows, view = result.node_rows, placement_state.view
    vacated = _count_vacated_places(placement_state, group)
    exhausted: set[_ReplicaLimits] = set()
    for phase, rule in _list_passes(phases, group.room_rule, is_guess=request.need.is_guess):
        while len(rows) < count and phase not in exhausted:
            is_first = affinity is not None and affinity.needs_first_task_placed
            chooser = _NodeChooser(placement_state, group, request, affinity, phase, rule, vacated)
            chosen = chooser.choose_rows(1 if is_first else count - len(rows))
            if not len(chosen):
                exhausted |= set() if chooser.has_skipped_full_nodes else {phase}
                break
            done = _reserve_resources(placement_state, group, request, chosen)
            choices = [_name_choice(group, request, rule)] * len(chosen)
            for index, row in enumerate(done.node_rows if vacated else ()):
                if vacated[row] > 0 and request.scoring in _LOAD_SCORINGS:
                    is_same = view.nodes[row].node_id in group.stopped_on
                    choices[index] = NodeChoice.PREDECESSOR if is_same else NodeChoice.PREPARED
                vacated[row] = max(0, vacated[row] - 1)
            rows += done.node_rows
            result.gpu_indices.extend(done.gpu_indices)
            result.choices.extend(choices)
            affinity = evaluate_affinities(placement_state, group, request)
    return result


def place_on_row(state: PlacementState, group: TaskGroup, row: int) -> GroupPlacement | None:
    """Place a group's only task on a row; None if the task may not run there."""
    request = state.request_for(group)
    if not state.is_feasible(request, row):
        return None
    has_affinities = request.affinities or state.anti_affinity_services
    has_limits = request.required_host_ports or group.spec.placement.replicas_per_node_max
    if not (has_affinities or has_limits) and group.room_rule is RoomRule.ANY:
        return _reserve_for_one_task(state, group, request, row)
    placed = place_group(state, replace(group, pinned_to=state.view.nodes[row].node_id))
    return placed if placed.node_rows else None


@lru_cache(maxsize=4096)
def _list_passes(
    phases: tuple[_ReplicaLimits, ...], weakest: RoomRule, *, is_guess: bool
) -> tuple[tuple[_ReplicaLimits, RoomRule], ...]:
    """Return the limits and rules to try, in order.

    Replicas share a node rather than run out of memory, but not for a guess or for CPU.
    """
    before_sharing = RoomRule.NO_PRESSURE if is_guess else RoomRule.MEMORY
    passes = [
        (phase, rule)
        for phase in phases
        for rule in RoomRule
        if rule <= weakest
        # Without a limit, this rule would overfill one node rather than use one under pressure.
        if rule is not RoomRule.NO_PRESSURE
        or rule is weakest
        or (is_guess and phase.per_node_max < UNLIMITED)
    ]
    return tuple(sorted(passes, key=lambda item: max(item[1], before_sharing)))


def _count_vacated_places(state: PlacementState, group: TaskGroup) -> Counter[int]:
    """Return the rows that are ready for the successors of stopped tasks, with their number.

    The stop gate has checked the image on these, so a change of load must not choose another.
    """
    rows = state.view.row_by_node_id
    places = Counter(rows[n] for n in (*group.stopped_on, *group.prepared_nodes) if n in rows)
    return Counter({row: n for row, n in places.items() if not state.view.is_under_pressure[row]})


def _name_choice(group: TaskGroup, request: TaskRequest, rule: RoomRule) -> NodeChoice:
    if group.pinned_to is not None or request.spec.task.lenders:
        return NodeChoice.ONLY_NODE
    if rule in (RoomRule.NO_PRESSURE, RoomRule.ANY):
        return NodeChoice.NO_ROOM
    if request.affinities or request.spec.placement.spread_over:
        return NodeChoice.PREFERENCE
    is_packed = request.scoring is Scoring.PACK and rule is RoomRule.CPU_AND_MEMORY
    return NodeChoice.PACKED if is_packed else NodeChoice.LEAST_LOADED


def _replica_limit_phases(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest
) -> tuple[_ReplicaLimits, ...]:
    """Return the placement phases of a group.

    The service's own preferences outweigh the per-node share, but not the limit of half the
    replicas per node or zone. A service that explicitly requests BINPACK has no per-node share.
    """
    if group.replicas_wanted <= 1:
        return _NO_REPLICA_LIMITS
    policy = request.spec.dray.policy
    if policy is PackingPolicy.INHERIT:
        policy = group.project_policy
    prefers = bool(request.spec.placement.spread_over) or not all(
        rule.required for rule in request.affinities
    )
    return _build_replica_limit_phases(
        group.replicas_wanted,
        is_packed=policy is PackingPolicy.BINPACK,
        prefers=prefers,
        has_zones=zone_by_node(placement_state) is not None,
    )


@lru_cache(maxsize=4096)
def _build_replica_limit_phases(
    replicas_wanted: int, *, is_packed: bool, prefers: bool, has_zones: bool
) -> tuple[_ReplicaLimits, ...]:
    half = replicas_per_domain_max(replicas_wanted)
    most = half if prefers or is_packed else replicas_per_node_target(replicas_wanted)
    first = _ReplicaLimits(most, half, prefers and not is_packed)
    rest = (replace(first, per_zone_max=UNLIMITED),) if has_zones else ()
    return (first, *rest, _ReplicaLimits())


def _reserve_resources(
    placement_state: PlacementState,
    group: TaskGroup,
    request: TaskRequest,
    chosen: NDArray[np.intp],
) -> GroupPlacement:
    """Reserve resources and GPUs on the chosen rows."""
    rows: list[int] = chosen.tolist()
    if len(rows) == 1:
        return _reserve_for_one_task(placement_state, group, request, rows[0])
    devices = (
        [placement_state.allocate_gpus(request, row) for row in rows]
        if request.gpu is not None
        else []
    )
    taken = tuple(
        (row, device) for row, indices in zip(rows, devices, strict=False) for device in indices
    )
    unique_rows, counts = np.unique(chosen, return_counts=True)
    placement_state.allocate(group, request, unique_rows.tolist(), counts.tolist(), taken)
    return GroupPlacement(rows, devices)


def _reserve_for_one_task(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest, row: int
) -> GroupPlacement:
    if request.gpu is None:
        placement_state.allocate(group, request, [row], [1])
        return GroupPlacement([row], [])
    devices = placement_state.allocate_gpus(request, row)
    placement_state.allocate(group, request, [row], [1], tuple((row, device) for device in devices))
    return GroupPlacement([row], [devices])


def _choose_single_row(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest, phase: _ReplicaLimits
) -> int | None:
    """Return the row for a single task; None if none is left within the limits of the phase."""
    if group.pinned_to is not None:
        row = placement_state.view.row_by_node_id.get(group.pinned_to)
        if row is None or request.spec.placement.replicas_per_node_max:
            return None
        return row if placement_state.is_feasible(request, row) else None
    return placement_state.best_node_row(
        request, _rows_at_replica_limit(placement_state, group, request, phase)
    )


def _rows_at_replica_limit(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest, phase: _ReplicaLimits
) -> NDArray[np.intp] | None:
    """Return the rows that have the most replicas allowed on a node or in a zone; None: none."""
    allowed = request.spec.placement.replicas_per_node_max or UNLIMITED
    most = min(phase.per_node_max, allowed)
    zones = zone_by_node(placement_state) if phase.per_zone_max < UNLIMITED else None
    if most == UNLIMITED or (
        zones is None and placement_state.replica_counts.count_upper_bound(group.service) < most
    ):
        return None
    staying = _staying_replicas(placement_state, group)
    full = [row for row, count in staying.items() if count >= phase.per_node_max]
    if allowed < UNLIMITED:  # counts tasks that leave as well
        full += [
            row
            for row, count in placement_state.replica_counts[group.service].items()
            if count >= allowed
        ]
    barred = np.array(full, dtype=np.intp)
    if zones is not None and staying:
        rows = np.fromiter(staying.keys(), dtype=np.intp, count=len(staying))
        counts = np.fromiter(staying.values(), dtype=np.int64, count=len(staying))
        # Two at most: a zone is full with half of the replicas.
        for zone in np.flatnonzero(np.bincount(zones[rows], counts) >= phase.per_zone_max):
            barred = np.append(barred, np.flatnonzero(zones == zone))
    return barred if len(barred) else None


def _staying_replicas(placement_state: PlacementState, group: TaskGroup) -> Mapping[int, int]:
    """Return the number of the service's tasks on each row, without those that leave."""
    replicas = placement_state.replica_counts[group.service]
    if not group.leaving_task_nodes:
        return replicas
    staying = Counter(replicas)
    staying.subtract(
        placement_state.view.row_by_node_id[node_id]
        for node_id in group.leaving_task_nodes
        if node_id in placement_state.view.row_by_node_id
    )
    return +staying


class _NodeChooser:
    """Chooses rows for tasks of a group in one phase.

    Where no limit is left, the node with the fewest replicas comes first.

    If domains with a limit on tasks overlap with those that tasks are spread over, or with each
    other, it chooses one row at a time, because a full domain changes where the next task belongs.
    """

    def __init__(
        self,
        placement_state: PlacementState,
        group: TaskGroup,
        request: TaskRequest,
        affinity: AffinityEffect | None,
        phase: _ReplicaLimits,
        rule: RoomRule,
        vacated: Mapping[int, int],
    ) -> None:
        self._placement_state = placement_state
        self._request, self._room_rule, self._vacated = request, rule, vacated
        # Without room, neither packing nor a low price is worth a fuller node.
        is_strict = rule is RoomRule.CPU_AND_MEMORY
        self._scored_request = request if is_strict else replace(request, scoring=Scoring.LOAD)
        self.has_skipped_full_nodes = False
        staying = _staying_replicas(placement_state, group)
        self._replica_rows = np.fromiter(staying.keys(), dtype=np.intp, count=len(staying))
        self._replica_counts = np.fromiter(staying.values(), dtype=np.int64, count=len(staying))
        zones = zone_by_node(placement_state) if group.replicas_wanted > 1 else None
        self._domain_limits = list(affinity.domain_limits) if affinity is not None else []
        if phase.per_zone_max < UNLIMITED and zones is not None:
            self._domain_limits.append(TopologyDomainLimit(zones, phase.per_zone_max))
        is_last = phase.per_node_max == UNLIMITED and group.replicas_wanted > 1
        self._spread_levels = [np.arange(len(placement_state.view.nodes))] if is_last else []
        self._spread_levels += (
            [zones] if phase.per_zone_max == UNLIMITED and zones is not None else []
        )
        self._spread_levels += affinity.spread_domains if affinity is not None else ()
        self._spread_levels += spread_domains_by_level(
            placement_state, request.spec.placement.spread_over
        )
        self._must_choose_one_by_one = not all(
            _is_subdivision_of(level, cap.domain_by_node)
            for cap in self._domain_limits
            for level in self._spread_levels
        )
        self._must_choose_one_by_one |= len(self._domain_limits) > 1
        self._group, self._affinity = group, affinity
        self._replica_limits = phase

    def _rank_nodes(self) -> NDArray[np.int64]:
        state, request = self._placement_state, self._scored_request
        ranks = state.node_ranks(self._request)
        if request is not self._request:
            ranks, rows = ranks.copy(), np.flatnonzero(ranks < INFEASIBLE_RANK)
            ranks[rows] = state.capacity_table.spread_score(request, rows) << 1
            if request.need.is_guess:  # pressure is a fact, while other nodes may only seem full
                ranks[rows] *= 1 + 3 * state.view.is_under_pressure[rows]
                ranks[rows] = np.minimum(ranks[rows], _SCORE_BITS_MASK)
        if self._vacated and request.scoring in _LOAD_SCORINGS:
            ranks, stopped_on = ranks.copy(), set(self._group.stopped_on)
            for row, count in self._vacated.items():
                if count and ranks[row] < INFEASIBLE_RANK:
                    ranks[row] = state.view.nodes[row].node_id not in stopped_on
        return ranks

    def _limit_to_room(self, rows: NDArray[np.intp], most: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return how many of the tasks that fit on each row have room there."""
        state = self._placement_state
        counts = state.capacity_table.count_room(self._request, rows, self._room_rule)
        if self._vacated:
            places = np.zeros(len(state.view.nodes), dtype=np.int64)
            places[list(self._vacated)] = list(self._vacated.values())
            counts = np.maximum(counts, places[rows])
        self.has_skipped_full_nodes |= bool((counts < most).any())
        return np.minimum(most, counts)

    def _find_candidate_rows(
        self, group: TaskGroup, affinity: AffinityEffect | None, look_at: int
    ) -> None:
        """Set the rows that will do, in order, their ranks, and how many tasks each takes.

        Args:
            affinity: The effect of affinities.
            look_at: Number of rows to examine, best ranks first, up to `_examined_rank_max`.
        """
        state, request = self._placement_state, self._request
        ranks = self._rank_nodes()
        if group.pinned_to is None:
            rows = np.flatnonzero(ranks < INFEASIBLE_RANK)
        else:
            row = state.view.row_by_node_id.get(group.pinned_to)
            is_open = row is not None and ranks[row] < INFEASIBLE_RANK
            rows = np.array([row] if is_open else [], dtype=np.intp)
        if affinity is not None:
            rows = rows[affinity.allowed_nodes[rows]]
        self._examined_rank_max = INFEASIBLE_RANK
        phase = self._replica_limits
        is_by_rank = affinity is None and not (
            self._spread_levels or self._domain_limits or phase.may_exceed_node_target
        )
        if is_by_rank and len(rows) > look_at:
            self._examined_rank_max = int(np.partition(ranks[rows], look_at)[look_at])
            rows = rows[ranks[rows] <= self._examined_rank_max]
        most = _fit_counts(state.capacity_table, request, rows)
        left = None
        if phase.per_node_max < UNLIMITED:
            have = np.zeros(len(state.view.nodes), dtype=np.int64)
            have[self._replica_rows] = self._replica_counts
            most = np.minimum(most, phase.per_node_max - have[rows])
            left = (
                replicas_per_node_target(group.replicas_wanted) - have[rows]
                if phase.may_exceed_node_target
                else None
            )
        if request.spec.placement.replicas_per_node_max:  # counts tasks that leave as well
            have = np.zeros(len(state.view.nodes), dtype=np.int64)
            for row, count in state.replica_counts[group.service].items():
                have[row] = count
            most = np.minimum(most, request.spec.placement.replicas_per_node_max - have[rows])
        if request.required_host_ports:
            most = np.minimum(most, host_port_capacity(state, request)[rows])
        most = self._limit_to_room(rows, most)
        kept = most > 0
        self._candidate_rows = rows[kept]
        self._fit_counts = most[kept]
        self._ranks = ranks[self._candidate_rows]
        self._replicas_left_to_target = None if left is None else left[kept]
        if self._replicas_left_to_target is not None:
            self._ranks = self._ranks + (
                _excess_replicas(self._replicas_left_to_target, 0) << EXCESS_REPLICAS_BIT_SHIFT
            )
        if affinity is not None and affinity.preference_cost is not None:
            cost = np.minimum(affinity.preference_cost[self._candidate_rows], PREFERENCE_COST_MAX)
            self._ranks = self._ranks + (cost << PREFERENCE_COST_BIT_SHIFT)

    def choose_rows(self, count: int) -> NDArray[np.intp]:
        """Return the row of each of the first tasks, at most `count`, in order: intp[n]."""
        look_at = EXAMINED_ROWS_MIN + count // TASKS_PER_EXAMINED_ROW
        self._find_candidate_rows(self._group, self._affinity, look_at)
        chosen = self._choose_from_candidates(count)
        beyond = len(chosen) < count or self._highest_chosen_rank > self._examined_rank_max
        if self._examined_rank_max == INFEASIBLE_RANK or not beyond:
            return chosen
        self._find_candidate_rows(
            self._group, self._affinity, len(self._placement_state.view.nodes)
        )
        return self._choose_from_candidates(count)

    def _choose_from_candidates(self, count: int) -> NDArray[np.intp]:
        self._highest_chosen_rank = 0
        if not len(self._candidate_rows):
            return self._candidate_rows
        if not self._spread_levels and not self._domain_limits:
            if count == 1:
                return self._candidate_rows[[self._ranks.argmin()]]
            if self._fit_counts.max() == 1:  # one task per node, so no look-ahead is needed
                order = np.argsort(self._ranks, kind="stable")[:count]
                self._highest_chosen_rank = int(self._ranks[order[-1]])
                return self._candidate_rows[order]
        if self._must_choose_one_by_one:
            count = 1
        most = np.minimum(self._fit_counts, count)
        soon = (
            most
            if self._replicas_left_to_target is None
            else np.minimum(most, np.maximum(self._replicas_left_to_target, 1))
        )
        leaf = self._innermost_spread_domains()
        if self._spread_levels:
            by_leaf = np.lexsort((self._ranks, leaf))
            before = _exclusive_cumsum_by_group(leaf[by_leaf], soon[by_leaf])
        else:
            by_leaf = np.argsort(self._ranks, kind="stable")
            before = np.cumsum(soon[by_leaf]) - soon[by_leaf]
        need = count // (int(leaf.max()) + 1) + 1
        while True:
            is_seen = np.zeros(len(most), dtype=np.bool_)
            is_seen[by_leaf] = before < need
            chosen, is_certain = self._choose_from_examined_rows(
                np.flatnonzero(is_seen), most, leaf, by_leaf, count
            )
            if is_certain or is_seen.all():
                return self._candidate_rows[chosen]
            need *= EXAMINED_ROWS_GROWTH_FACTOR

    def _innermost_spread_domains(self) -> NDArray[np.intp]:
        """Return a number for the innermost branch that each row is in: intp[n_rows]."""
        leaf = np.zeros(len(self._candidate_rows), dtype=np.intp)
        for codes in self._spread_levels:
            row_codes = codes[self._candidate_rows]
            leaf = np.unique(leaf * (int(row_codes.max()) + 1) + row_codes, return_inverse=True)[1]
        return leaf.astype(np.intp)

    def _choose_from_examined_rows(
        self,
        seen: NDArray[np.intp],
        most: NDArray[np.int64],
        leaf: NDArray[np.intp],
        by_leaf: NDArray[np.intp],
        count: int,
    ) -> tuple[NDArray[np.intp], bool]:
        """Return the choice (indices of rows) from some of the rows, and whether it is exact.

        Args:
            seen: Indices of the examined rows, ascending.
            most: int64[n_rows], tasks that each takes.
            leaf: intp[n_rows], innermost branches.
            by_leaf: Indices of all rows by leaf, rank and row.
            count: Tasks.
        """
        owner, keys = _rank_successive_tasks(
            self._placement_state.capacity_table,
            self._scored_request,
            self._candidate_rows,
            self._ranks,
            seen,
            most,
            self._replicas_left_to_target,
        )
        is_open, limit_rank, limit_row = _best_unexamined_rank_by_domain(
            seen, leaf, by_leaf, self._ranks
        )
        entry_leaves = leaf[owner]
        is_safe = (keys < limit_rank[entry_leaves]) | (
            (keys == limit_rank[entry_leaves]) & (owner < limit_row[entry_leaves])
        )
        owner, keys = owner[is_safe], keys[is_safe]
        order = np.argsort(keys, kind="stable")
        for codes in reversed(self._spread_levels):
            level = self._earlier_replicas_in_domain(codes, owner[order])
            order = order[np.argsort(level, kind="stable")]
        for cap in self._domain_limits:
            order = order[
                self._earlier_replicas_in_domain(cap.domain_by_node, owner[order]) < cap.tasks_max
            ]
        chosen = owner[order[:count]]
        self._highest_chosen_rank = int(keys[order[len(chosen) - 1]]) if len(chosen) else 0
        if not is_open.any():
            return chosen, True
        if len(chosen) < count:
            return chosen, False
        if not self._spread_levels:
            return chosen, True
        left = np.bincount(leaf[owner], minlength=len(is_open))
        used = np.bincount(leaf[chosen], minlength=len(is_open))
        return chosen, not bool((is_open & (used >= left)).any())

    def _earlier_replicas_in_domain(
        self, codes: NDArray[np.intp], owner: NDArray[np.intp]
    ) -> NDArray[np.int64]:
        """Return the number of replicas in each entry's branch before it: int64[n_entries].

        -1 where the node is in no branch.

        Args:
            codes: intp[n_nodes], branches.
            owner: The row index of each entry, in order.
        """
        have = np.bincount(
            codes[self._replica_rows] + 1, self._replica_counts, minlength=int(codes.max()) + 2
        ).astype(np.int64)
        entry_codes = codes[self._candidate_rows[owner]]
        level: NDArray[np.int64] = _index_within_group(entry_codes) + have[entry_codes + 1]
        return np.where(entry_codes < 0, -1, level)


def _is_subdivision_of(codes: NDArray[np.intp], other: NDArray[np.intp]) -> bool:
    """Return whether nodes with the same code always have the same other code."""
    pairs = np.unique(codes * (int(other.max(initial=0)) + 2) + other + 1)
    return len(pairs) == len(np.unique(codes))


def _fit_counts(
    board: FreeCapacityTable, request: TaskRequest, rows: NDArray[np.intp]
) -> NDArray[np.int64]:
    """Return how many tasks fit on each row: int64[n_rows]."""
    most: NDArray[np.int64] = board.free.T[TASK_COUNT_COLUMN][rows]
    for column in request.requested_columns:
        if column != TASK_COUNT_COLUMN:
            have = board.free.T[column][rows]
            fitting = np.where(have == UNLIMITED, UNLIMITED, have // request.amounts[column])
            np.minimum(most, fitting, out=most)
    if request.gpu is not None:
        devices = np.maximum(board.usable_gpu_millis(request, rows), 0)
        if request.gpu.millis_per_gpu == GPU_MILLIS_WHOLE:
            shares = (devices == GPU_MILLIS_WHOLE).sum(axis=1) // request.gpu.count
        else:
            shares = (devices // request.gpu.millis_per_gpu).sum(axis=1)
        np.minimum(most, shares, out=most)
    return most


def _rank_successive_tasks(
    board: FreeCapacityTable,
    request: TaskRequest,
    rows: NDArray[np.intp],
    ranks: NDArray[np.int64],
    seen: NDArray[np.intp],
    most: NDArray[np.int64],
    left: NDArray[np.int64] | None,
) -> tuple[NDArray[np.intp], NDArray[np.int64]]:
    """Return the entries of the examined rows: the row's index, and the highest rank so far.

    Both are [n_entries], by row and then in the order of the tasks on it. `left` is what is left of
    each row's share, int64[n_rows]; None: no entry is beyond it.
    """
    counts = most[seen]
    owner = np.repeat(seen, counts)
    starts = np.repeat(np.cumsum(counts) - counts, counts)
    number = np.arange(len(owner)) - starts
    if request.gpu is None:
        steps = _score_successive_tasks(board, request, rows, owner, number, counts)
    else:
        steps = _score_successive_gpu_tasks(board, request, rows[seen], counts)
    first = ranks[owner]
    low = np.where(number == 0, first & _SCORE_BITS_MASK, steps << 1)
    high = first & ~_SCORE_BITS_MASK
    if left is None:
        segment = np.repeat(np.arange(len(seen)), counts) << PRICE_BIT_SHIFT
    else:  # each further replica beyond the share outweighs whatever came before it
        crowd = _excess_replicas(left[owner], number)
        high += (crowd - _excess_replicas(left[owner], 0)) << EXCESS_REPLICAS_BIT_SHIFT
        is_next = (number == 0) | (crowd > np.roll(crowd, 1))
        segment = np.cumsum(is_next) << PRICE_BIT_SHIFT
    highest = np.maximum.accumulate(low + segment) - segment
    return owner, high + highest


def _excess_replicas(left: NDArray[np.int64], number: NDArray[np.int64] | int) -> NDArray[np.int64]:
    """Return how far a node is beyond its share with so many tasks of the group, and one more."""
    crowd: NDArray[np.int64] = np.clip(number + 1 - left, 0, EXCESS_REPLICAS_MAX)
    return crowd


def _score_successive_tasks(
    board: FreeCapacityTable,
    request: TaskRequest,
    rows: NDArray[np.intp],
    owner: NDArray[np.intp],
    number: NDArray[np.int64],
    counts: NDArray[np.int64],
) -> NDArray[np.int64]:
    """Return the steps of every entry after the first of its row; those of the first are 0."""
    steps = np.zeros(len(owner), dtype=np.int64)
    later = np.flatnonzero(number > 0)
    scored = request.amounts[board.scored_columns]
    for start in range(0, len(later), SCORING_BATCH_SIZE):
        block = later[start : start + SCORING_BATCH_SIZE]
        at = rows[owner[block]]
        taken = number[block][:, None]
        if request.scoring is not Scoring.PACK:
            steps[block] = board.spread_score(request, at, number[block])
            continue
        devices = board.gpu_free[at]
        free = board.scored_free_amounts[at] - taken * scored
        after = board.value_of_free_capacity(at, free - scored, devices)
        steps[block] = quantize_value_loss(board.value_of_free_capacity(at, free, devices), after)
    return steps


def _score_successive_gpu_tasks(
    board: FreeCapacityTable,
    request: TaskRequest,
    rows: NDArray[np.intp],
    counts: NDArray[np.int64],
) -> NDArray[np.int64]:
    """Return the steps of every entry of these rows, task after task, as devices fill up."""
    starts = np.cumsum(counts) - counts
    steps = np.zeros(int(counts.sum()), dtype=np.int64)
    free, devices = board.free[rows], board.gpu_free[rows]
    for number in range(int(counts.max(initial=0))):
        alive = np.flatnonzero(counts > number)
        at = rows[alive]
        next_free = subtract_demand(free[alive], request.amounts)
        next_devices = board.gpu_free_after_task(request, at, devices[alive])
        if request.scoring is not Scoring.PACK:
            steps[starts[alive] + number] = board.spread_score(request, at, number)
        else:
            before = board.value_of_free_capacity(
                at, free_amounts_for_scoring(free[alive][:, board.scored_columns]), devices[alive]
            )
            after = board.value_of_free_capacity(
                at, free_amounts_for_scoring(next_free[:, board.scored_columns]), next_devices
            )
            steps[starts[alive] + number] = quantize_value_loss(before, after)
        free[alive], devices[alive] = next_free, next_devices
    return steps


def _best_unexamined_rank_by_domain(
    seen: NDArray[np.intp],
    leaf: NDArray[np.intp],
    by_leaf: NDArray[np.intp],
    ranks: NDArray[np.int64],
) -> tuple[NDArray[np.bool_], NDArray[np.int64], NDArray[np.int64]]:
    """Return, by leaf, whether it has unexamined rows, and the first one's rank and index.

    Each is [n_leaves]; a rank is beyond all others where there is none.
    """
    n_leaves = int(leaf.max()) + 1
    is_unseen = np.ones(len(leaf), dtype=np.bool_)
    is_unseen[seen] = False
    rest = by_leaf[is_unseen[by_leaf]][::-1]  # so that the first one of a leaf is written last
    limit_rank = np.full(n_leaves, np.iinfo(np.int64).max)
    limit_row = np.zeros(n_leaves, dtype=np.int64)
    limit_rank[leaf[rest]] = ranks[rest]
    limit_row[leaf[rest]] = rest
    return limit_rank < np.iinfo(np.int64).max, limit_rank, limit_row


def _exclusive_cumsum_by_group(
    leaf: NDArray[np.intp], most: NDArray[np.int64]
) -> NDArray[np.int64]:
    """Return, for rows sorted by leaf, the tasks that earlier rows of the leaf take."""
    before: NDArray[np.int64] = np.cumsum(most) - most
    if not len(leaf):
        return before
    is_first = np.append(True, leaf[1:] != leaf[:-1])
    starts = before[is_first]
    result: NDArray[np.int64] = before - starts[np.cumsum(is_first) - 1]
    return result


def _index_within_group(codes: NDArray[np.intp]) -> NDArray[np.int64]:
    """Return the number of equal codes before each one: int64[n]."""
    order = np.argsort(codes, kind="stable")
    result = np.empty(len(codes), dtype=np.int64)
    result[order] = _exclusive_cumsum_by_group(codes[order], np.ones(len(codes), dtype=np.int64))
    return result
