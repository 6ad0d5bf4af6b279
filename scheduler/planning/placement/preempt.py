"""Preemption: chooses lower-priority tasks to evict so that a higher-priority task fits.

The option that exceeds disruption budgets least wins; then the one whose highest victim priority is
lowest, the fewest victims, the lowest sum of priorities, and the lower node id. So a budget steers
preemption, but never prevents it. Victims always have lower priority, and belong to the same
project unless the operator's rules allow others. Preemption does not free ports or replica limits:
nodes that fail those are skipped.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations_with_replacement
from typing import Final, NamedTuple, TypeAlias

from dray.model import ServiceKey, ServiceSpec, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import reservation_row, subtract_demand
from dray.scheduler.planning.placement.columns.request import TaskGroup, TaskRequest
from dray.scheduler.planning.placement.conditions import (
    RESOURCE_SHORTAGE_REASONS,
    placement_condition_masks,
)
from dray.scheduler.planning.placement.node import PlacementNode, RunningTasks
from dray.scheduler.planning.placement.placement_state import PlacementState, has_enough_gpus
from dray.scheduler.planning.placement.result import Eviction, RefusalReason

PREEMPTING_SLOTS_MAX: Final = 64
"""Slots of one group that may preempt in one round; the others wait for the next round."""

EXHAUSTIVE_SEARCH_KINDS_MAX: Final = 6
EXHAUSTIVE_SEARCH_VICTIMS_MAX: Final = 3
"""Up to these numbers all combinations are tried; above, see `_fewest_victims`."""

_NO_VICTIM_PRIORITY: Final = -(2**31)
"""Below all priorities: no victim is needed, since enough tasks are already stopping."""

_PREEMPTIBLE_REASONS: Final = RESOURCE_SHORTAGE_REASONS | {RefusalReason.NO_FREE_ADDRESS}


class _PreemptionCost(NamedTuple):
    """The cost of a preemption option; the lowest one wins."""

    over_budget_count: int
    highest_victim_priority: int
    victim_count: int
    priority_sum: int
    node_row: int


@dataclass(frozen=True, slots=True)
class _Victims:
    """A service revision's evictable tasks on a node: `unit_count` units of `tasks_per_unit`."""

    service: ServiceKey
    priority: int
    unit_count: int
    tasks_per_unit: int
    resources_per_unit: NDArray[np.int64]
    gpu_millis: NDArray[np.int64]


_ChosenVictims: TypeAlias = tuple[tuple[_Victims, int], ...]
_PreemptionOption: TypeAlias = tuple[_PreemptionCost, _ChosenVictims]


class EvictionAllowance(NamedTuple):
    """What a service's disruption budget lets preemption take.

    Attributes:
        owner: Whose budget it is; the services of a set share one.
        spare_count: How many more tasks that serve may stop.
        down_counts: The service's tasks that do not serve, by node. They go first, at no cost.
        protected_nodes: Where its tasks are never evicted, because that could delete a database.
    """

    owner: Hashable
    spare_count: int
    down_counts: Mapping[NodeId, int]
    protected_nodes: frozenset[NodeId] = frozenset()


FindAllowance: TypeAlias = Callable[[ServiceKey], EvictionAllowance | None]


class EvictionBudgets:
    """The allowances of services, and how much of them one placement has spent."""

    def __init__(self, placement_state: PlacementState, find: FindAllowance | None) -> None:
        """Look nothing up yet: most placements preempt nothing."""
        self._state, self._find = placement_state, find
        self._allowances: dict[ServiceKey, EvictionAllowance | None] = {}
        self._spent: dict[Hashable, int] = {}

    def count_excess(self, row: int, chosen: _ChosenVictims) -> int:
        """Return how many of these victims on a node their budgets cannot spare."""
        return self._charge(row, chosen)[0]

    def spend(self, row: int, chosen: _ChosenVictims) -> None:
        """Charge victims to their budgets, before they are added to `eviction_counts`."""
        self._spent |= self._charge(row, chosen)[1]

    def list_spare(self, row: int, victims: Sequence[_Victims]) -> list[_Victims]:
        """Return as many of the victims as budgets can spare together, the first ones first."""
        spare: _ChosenVictims = ()
        for victim in victims:
            excess = self.count_excess(row, (*spare, (victim, victim.unit_count)))
            if count := victim.unit_count - math.ceil(excess / victim.tasks_per_unit):
                spare += ((victim, count),)
        return [replace(victim, unit_count=count) for victim, count in spare]

    def is_protected(self, row: int, service: ServiceKey) -> bool:
        """Return whether a service's tasks on a node must not be evicted at any cost."""
        allowance, node = self._get_allowance(service), self._state.view.nodes[row]
        return allowance is not None and node.node_id in allowance.protected_nodes

    def _get_allowance(self, key: ServiceKey) -> EvictionAllowance | None:
        if key not in self._allowances:
            self._allowances[key] = self._find(key) if self._find else None
        return self._allowances[key]

    def _charge(self, row: int, chosen: _ChosenVictims) -> tuple[int, dict[Hashable, int]]:
        """Return the excess, and what each affected budget would have spent in all."""
        excess = 0
        spent: dict[Hashable, int] = {}
        evicted: dict[ServiceKey, int] = {}
        for victim, unit_count in chosen:
            key, count = victim.service, unit_count * victim.tasks_per_unit
            if (allowance := self._get_allowance(key)) is None:
                continue
            earlier = evicted.get(key, self._state.eviction_counts.get((row, key), 0))
            down = allowance.down_counts.get(self._state.view.nodes[row].node_id, 0)
            serving = max(0, count - max(0, down - earlier))
            used = spent.get(allowance.owner, self._spent.get(allowance.owner, 0))
            excess += max(0, serving - max(0, allowance.spare_count - used))
            evicted[key], spent[allowance.owner] = earlier + count, used + serving
        return excess, spent


def plan_evictions(
    placement_state: PlacementState,
    group: TaskGroup,
    slots: Sequence[SlotKey],
    budgets: EvictionBudgets,
) -> list[Eviction]:
    """Return the tasks to evict for these slots, in order, where that helps.

    The resources that the slots need are withheld from tasks placed later in the round.
    """
    request = placement_state.request_for(group)
    open_rows = np.ones(len(placement_state.view.nodes), dtype=np.bool_)
    for reason, mask in placement_condition_masks(placement_state, group, request):
        if reason not in _PREEMPTIBLE_REASONS:
            open_rows &= mask
    find_option = partial(_cheapest_preemption, placement_state, group, request, budgets)
    options = [
        option
        for row in sorted(_rows_with_evictable_tasks(placement_state, group))
        if open_rows[row] and (option := find_option(row)) is not None
    ]
    heapq.heapify(options)
    planned: list[Eviction] = []
    most = group.spec.placement.replicas_per_node_max
    for slot in slots[:PREEMPTING_SLOTS_MAX]:
        if (best := _pop_cheapest(options, budgets, find_option)) is None:
            break
        cost, chosen = best
        row = cost.node_row
        node_id = placement_state.view.nodes[row].node_id
        planned += [
            Eviction(slot, node_id, victims.service, n * victims.tasks_per_unit)
            for victims, n in chosen
        ]
        budgets.spend(row, chosen)
        _reserve_for_preemptor(placement_state, request, row, chosen)
        if (
            not most and not request.affinities and not request.required_host_ports
        ):  # otherwise only one per node is safe
            again = find_option(row)
            if again is not None:
                heapq.heappush(options, again)
    return planned


def _pop_cheapest(
    options: list[_PreemptionOption],
    budgets: EvictionBudgets,
    find_option: Callable[[int], _PreemptionOption | None],
) -> _PreemptionOption | None:
    """Take the best option from a heap, renewing those whose budgets were spent on other nodes."""
    while options:
        cost, chosen = heapq.heappop(options)
        if budgets.count_excess(cost.node_row, chosen) == cost.over_budget_count:
            return cost, chosen
        if (renewed := find_option(cost.node_row)) is not None:
            heapq.heappush(options, renewed)
    return None


def _rows_with_evictable_tasks(placement_state: PlacementState, group: TaskGroup) -> set[int]:
    """Return the rows with tasks that may be displaced."""
    view = placement_state.view
    rows: set[int] = set()
    for service, spec in view.services.items():
        if _may_preempt(placement_state, group, spec, service):
            rows.update(view.row_by_node_id[node_id] for node_id in view.replica_counts[service])
    return rows


def _evictable_tasks(
    placement_state: PlacementState, group: TaskGroup, row: int
) -> Iterator[_Victims]:
    """Yield the tasks that may be evicted from a node."""
    view = placement_state.view
    node = view.nodes[row]
    for tasks in node.running_tasks:
        if tasks.spec is None or not _may_preempt(
            placement_state, group, tasks.spec, tasks.service
        ):
            continue
        ended = tasks.stopping_count + placement_state.eviction_counts.get((row, tasks.service), 0)
        amounts = reservation_row(tasks.reservations, view.resource_names)
        priority = tasks.spec.dray.priority
        if tasks.reservations.gpu is None:
            none = np.zeros(view.gpu_free.shape[1], dtype=np.int64)
            if tasks.count > ended:
                yield _Victims(tasks.service, priority, tasks.count - ended, 1, amounts, none)
        elif (
            not ended and len(tasks.gpu_ids) == tasks.count
        ):  # otherwise the devices of each are unknown
            devices = _gpu_millis_used_by(node, tasks, view.gpu_free.shape[1])
            whole = amounts * tasks.count
            yield _Victims(tasks.service, priority, 1, tasks.count, whole, devices)


def _gpu_millis_used_by(
    node: PlacementNode, tasks: RunningTasks, n_devices: int
) -> NDArray[np.int64]:
    """Return the thousandths of each GPU that these tasks use: int64[n_devices]."""
    assert tasks.reservations.gpu is not None
    devices = np.zeros(n_devices, dtype=np.int64)
    numbers = {gpu.id: index for index, gpu in enumerate(node.capacity.gpus)}
    for device_id in (gpu_id for task in tasks.gpu_ids for gpu_id in task if gpu_id in numbers):
        devices[numbers[device_id]] += tasks.reservations.gpu.millis_per_gpu
    return devices


def _may_preempt(
    placement_state: PlacementState, group: TaskGroup, spec: ServiceSpec, service: ServiceKey
) -> bool:
    across = placement_state.view.rules.preempts_across_projects
    # A container that is only created is no reason to stop another one.
    is_lower = spec.dray.priority < group.spec.dray.priority and not group.spec.is_stopped
    return is_lower and (across or service.project == group.service.project)


def _resources_of_stopping_tasks(placement_state: PlacementState, row: int) -> NDArray[np.int64]:
    """Return the amounts of tasks that are ending already: int64[n_resources]."""
    view = placement_state.view
    total = np.zeros(len(view.resource_names), dtype=np.int64)
    for tasks in view.nodes[row].running_tasks:
        if tasks.stopping_count:
            total += reservation_row(tasks.reservations, view.resource_names) * tasks.stopping_count
    return total


def _cheapest_preemption(
    placement_state: PlacementState,
    group: TaskGroup,
    request: TaskRequest,
    budgets: EvictionBudgets,
    row: int,
) -> _PreemptionOption | None:
    """Return the cheapest evictions that let one more task fit on a node, or None."""
    free = subtract_demand(
        placement_state.capacity_table.free[row],
        -_resources_of_stopping_tasks(placement_state, row),
    )
    devices = placement_state.capacity_table.gpu_free[row]
    victims = sorted(
        _evictable_tasks(placement_state, group, row), key=lambda victim: victim.priority
    )
    victims = [victim for victim in victims if not budgets.is_protected(row, victim.service)]
    suffices = partial(_fits_after_eviction, placement_state, request, row, free, devices)

    def choose(candidates: list[_Victims]) -> _PreemptionOption | None:
        for highest in sorted({victim.priority for victim in candidates} | {_NO_VICTIM_PRIORITY}):
            allowed = [victim for victim in candidates if victim.priority <= highest]
            if suffices(tuple((victim, victim.unit_count) for victim in allowed)):
                chosen = _fewest_victims(suffices, allowed)
                count = sum(n * victim.tasks_per_unit for victim, n in chosen)
                total = sum(n * victim.tasks_per_unit * victim.priority for victim, n in chosen)
                excess = budgets.count_excess(row, chosen)
                return _PreemptionCost(excess, highest, count, total, row), chosen
        return None

    option = choose(victims)
    if option is not None and option[0].over_budget_count:
        return choose(budgets.list_spare(row, victims)) or option
    return option


def _fits_after_eviction(
    placement_state: PlacementState,
    request: TaskRequest,
    row: int,
    free: NDArray[np.int64],
    devices: NDArray[np.int64],
    chosen: _ChosenVictims,
) -> bool:
    """Return whether the task fits after these victims have ended."""
    after, idle = _free_after_eviction(free, devices, chosen)
    if (
        after[list(request.requested_columns)] < request.amounts[list(request.requested_columns)]
    ).any():
        return False
    if request.gpu is None:
        return True
    usable = idle
    if request.allowed_gpu_models is not None:
        usable = np.where(request.allowed_gpu_models[placement_state.view.gpu_model[row]], idle, -1)
    return bool(has_enough_gpus(usable[None, :], request.gpu.count, request.gpu.millis_per_gpu)[0])


def _free_after_eviction(
    free: NDArray[np.int64], devices: NDArray[np.int64], chosen: _ChosenVictims
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the free amounts and devices after these victims have ended."""
    for victims, n in chosen:
        if not n:
            continue
        free = subtract_demand(free, victims.resources_per_unit * -n)
        if devices.size:
            devices = np.where(devices >= 0, devices + victims.gpu_millis * n, devices)
    return free, devices


def _fewest_victims(
    suffices: Callable[[_ChosenVictims], bool], allowed: list[_Victims]
) -> _ChosenVictims:
    """Return the fewest victims that free enough resources, given that all of them do.

    Exact for few kinds and victims; otherwise kinds are reduced one by one, the highest priority
    and the smallest tasks first.
    """
    if suffices(()):
        return ()
    if len(allowed) <= EXHAUSTIVE_SEARCH_KINDS_MAX:
        for size in range(1, EXHAUSTIVE_SEARCH_VICTIMS_MAX + 1):
            best: tuple[int, _ChosenVictims] | None = None
            for combination in combinations_with_replacement(range(len(allowed)), size):
                tried = tuple((allowed[k], n) for k, n in sorted(Counter(combination).items()))
                if all(n <= victim.unit_count for victim, n in tried) and suffices(tried):
                    total = sum(n * victim.priority for victim, n in tried)
                    if best is None or total < best[0]:
                        best = (total, tried)
            if best is not None:
                return best[1]
    counts = [victim.unit_count for victim in allowed]
    by_need = sorted(
        range(len(allowed)),
        key=lambda k: (-allowed[k].priority, allowed[k].resources_per_unit.tolist()),
    )
    for k in by_need:
        low, high = 0, counts[k]  # the least number of this kind with all others as they are
        while low < high:
            middle = (low + high) // 2
            counts[k] = middle
            if suffices(tuple(zip(allowed, counts, strict=True))):
                high = middle
            else:
                low = middle + 1
        counts[k] = high
    return tuple((victim, n) for victim, n in zip(allowed, counts, strict=True) if n)


def _reserve_for_preemptor(
    placement_state: PlacementState, request: TaskRequest, row: int, chosen: _ChosenVictims
) -> None:
    """Withhold the resources that the task needs from tasks placed later in the round."""
    free, devices = (
        placement_state.capacity_table.free[row],
        placement_state.capacity_table.gpu_free[row],
    )
    after, idle = _free_after_eviction(
        subtract_demand(free, -_resources_of_stopping_tasks(placement_state, row)), devices, chosen
    )
    left = np.minimum(free, subtract_demand(after, request.amounts))
    rows = np.array([row], dtype=np.intp)
    kept = (
        placement_state.capacity_table.gpu_free_after_task(request, rows, idle[None, :])[0]
        if request.gpu is not None
        else idle
    )
    placement_state.limit_free_capacity(row, left, np.minimum(devices, kept))
    for victims, n in chosen:
        key = (row, victims.service)
        placement_state.eviction_counts[key] = (
            placement_state.eviction_counts.get(key, 0) + n * victims.tasks_per_unit
        )
