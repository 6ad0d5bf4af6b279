"""Provides `plan_moves`, which plans a few task moves that consolidate or rebalance nodes.

Every move is start-first: the new task starts, then the old one stops. A plan is valid at every
step: made in order, each move fits on its target node with all conditions met, while the old task
still holds its resources.

Consolidation closes a set of nodes at once and places all their tasks on the others, so that no
task moves twice. The set is the longest prefix of a node order (fewest tasks, lowest load, or
fewest tasks per price) whose tasks fit elsewhere within the move budget, plus any single nodes that
can be added.

A node is closed only if that is worth the disruption: its share of the price of all nodes in use
must be at least half of its share of the tasks. No node may end up with more than half of a
service's replicas. Tasks of global services do not keep a node open. Managers are never closed,
because they hold the cluster's state. No node is closed if that would split a project's group.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Final

from dray.model import GLOBAL_KINDS, ServiceKey, ServiceSpec
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cache import ViewCache
from dray.scheduler.planning.placement.columns.cluster import PlacementView, update_placement_view
from dray.scheduler.planning.placement.columns.request import ProjectTie
from dray.scheduler.planning.placement.columns.room import (
    RoomRule,
)
from dray.scheduler.planning.placement.fill import replicas_per_domain_max
from dray.scheduler.planning.placement.moves.balancing import (
    BENEFIT_TO_DISRUPTION_RATIO_MIN,
    Move,
    build_replacement_group,
    is_movable,
    node_loads,
    plan_balancing_moves,
)
from dray.scheduler.planning.placement.node import PlacementNode, RunningTasks
from dray.scheduler.planning.placement.result import PlacedGroup
from dray.scheduler.planning.placement.solve import place

EXTRA_NODES_TRIED_MAX: Final = 16
"""Single nodes that are tried after the longest prefix."""


class MoveGoal(enum.Enum):
    """The goal of moves."""

    COMPACT = 1
    """Empty the nodes that cost most."""
    REBALANCE = 2
    """Use all nodes evenly, for instance after one has returned."""


@dataclass(frozen=True, slots=True)
class MovePlan:
    """Moves in the order in which they can be made.

    Attributes:
        emptied_nodes: Nodes that lose all their tasks, but those of global services.
        load_max_before: The highest load of a node: the larger of its shares of CPU and memory.
        load_max_after: The same after all moves.
    """

    moves: tuple[Move, ...]
    emptied_nodes: tuple[NodeId, ...]
    load_max_before: float
    load_max_after: float


def plan_moves(
    cluster: PlacementView,
    budget_moves: int,
    goal: MoveGoal = MoveGoal.COMPACT,
    unmovable: AbstractSet[ServiceKey] = frozenset(),
    projects: Sequence[ProjectTie] = (),
) -> MovePlan:
    """Return the moves that achieve most of the goal and are worth their disruption.

    Tasks whose data cannot move, singletons, ending tasks, tasks of jobs and global services, and
    tasks without a known specification stay. Nodes that take no new tasks are left alone.

    Args:
        cluster: The cluster; not changed.
        budget_moves: Limit of the number of moves, >= 0.
        unmovable: Further services that are not moved.
        projects: The groups that are kept together, with the node of each member.
    """
    cluster = replace(
        cluster, cache=ViewCache(), cache_position=0, tasks_changed_since_cached=0
    )  # leaves the caller's cache untouched
    if goal is MoveGoal.REBALANCE:
        moves, loads = plan_balancing_moves(cluster, budget_moves, unmovable, projects)
        return MovePlan(moves, (), *loads)
    moves, emptied, loads = plan_consolidation(cluster, budget_moves, unmovable, projects)
    return MovePlan(moves, emptied, *loads)


@dataclass(frozen=True, slots=True)
class _Consolidation:
    """Moves that empty a set of rows, and the price of these nodes."""

    emptied_rows: frozenset[int]
    moves: tuple[Move, ...]
    saved_price: float

    @property
    def preference_key(self) -> tuple[float, int]:
        """A higher price is better, then fewer moves."""
        return (self.saved_price, -len(self.moves))


_NO_MOVES: Final = _Consolidation(frozenset(), (), 0.0)


def plan_consolidation(
    cluster: PlacementView,
    budget_moves: int,
    unmovable: AbstractSet[ServiceKey],
    projects: Sequence[ProjectTie] = (),
) -> tuple[tuple[Move, ...], tuple[NodeId, ...], tuple[float, float]]:
    """Return the moves, the nodes that they empty, and the highest load before and after them.

    Args:
        cluster: The cluster; not changed.
        unmovable: Services that are not moved.
    """
    prices = cluster.attributes.prices(cluster.rules.price_label)
    tasks = np.array([_count_tasks_to_move(node) for node in cluster.nodes], dtype=np.int64)
    rows = [
        row
        for row in _node_indexes_worth_emptying(prices, tasks)
        if _can_empty_node(cluster.nodes[row], unmovable)
    ]
    loads = node_loads(cluster, cluster.room)
    orders: list[Callable[[int], tuple[float, float]]] = [
        lambda row: (float(tasks[row]), float(loads[row])),
        lambda row: (float(loads[row]), float(tasks[row])),
    ]
    if prices.min(initial=np.inf) < prices.max(initial=0.0):
        orders.append(lambda row: (float(tasks[row]) / max(float(prices[row]), 1e-9), 0.0))
    search = _ConsolidationSearch(cluster, budget_moves, prices, tasks, projects)
    best = _NO_MOVES
    for order in orders:
        best = max(
            best,
            search.empty_most_nodes(sorted(rows, key=order)),
            key=lambda plan: plan.preference_key,
        )
    emptied = tuple(cluster.nodes[row].node_id for row in sorted(best.emptied_rows))
    after = node_loads(cluster, _compute_room_after(cluster, best.moves))
    return best.moves, emptied, (float(loads.max(initial=0.0)), float(after.max(initial=0.0)))


def _tasks_to_move(node: PlacementNode) -> list[RunningTasks]:
    """Return the tasks that must move before a node can be shut down."""
    return [
        tasks
        for tasks in node.running_tasks
        if tasks.spec is None or tasks.spec.mode.kind not in GLOBAL_KINDS
    ]


def _count_tasks_to_move(node: PlacementNode) -> int:
    return sum(tasks.count for tasks in _tasks_to_move(node))


def _node_indexes_worth_emptying(
    prices: NDArray[np.float64], tasks: NDArray[np.int64]
) -> list[int]:
    """Return the rows in use whose price is worth the disruption of their tasks."""
    in_use = tasks > 0
    savings = prices / max(float(prices[in_use].sum()), 1e-9)
    disruption = tasks / max(int(tasks.sum()), 1)
    return np.flatnonzero(
        in_use & (savings >= BENEFIT_TO_DISRUPTION_RATIO_MIN * disruption)
    ).tolist()


def _can_empty_node(node: PlacementNode, unmovable: AbstractSet[ServiceKey]) -> bool:
    may_go = node.is_schedulable and not node.is_manager
    return may_go and all(is_movable(tasks, unmovable) for tasks in _tasks_to_move(node))


class _ConsolidationSearch:
    """Looks for the best set of nodes to close."""

    def __init__(
        self,
        cluster: PlacementView,
        budget_moves: int,
        prices: NDArray[np.float64],
        tasks: NDArray[np.int64],
        projects: Sequence[ProjectTie],
    ) -> None:
        self._cluster = cluster
        self._projects = projects
        self._moves_max = budget_moves
        self._prices = prices
        self._task_counts = tasks
        self._emptied_nodes_max = _emptiable_nodes_upper_bound(cluster, tasks)

    def empty_most_nodes(self, order: Sequence[int]) -> _Consolidation:
        """Return the longest prefix of an order that can be closed, with single nodes added."""
        sizes = np.cumsum([0, *(int(self._task_counts[row]) for row in order)])
        within = int(np.searchsorted(sizes, self._moves_max, side="right")) - 1
        low, high, best = 0, min(within, self._emptied_nodes_max), _NO_MOVES
        while low < high:
            middle = (low + high + 1) // 2
            plan = self._try_emptying_nodes(order[:middle])
            if plan is None:
                high = middle - 1
            else:
                low, best = middle, plan
        for row in order[low : low + EXTRA_NODES_TRIED_MAX]:
            size = len(best.moves) + int(self._task_counts[row])
            if size <= self._moves_max and len(best.emptied_rows) < self._emptied_nodes_max:
                best = self._try_emptying_nodes([*best.emptied_rows, row]) or best
        return best

    def _try_emptying_nodes(self, rows: Sequence[int]) -> _Consolidation | None:
        """Return the moves that empty these rows together; None if they cannot be emptied."""
        cluster, closing = self._cluster, frozenset(rows)
        cordoned = [
            replace(node, is_schedulable=False)
            for row, node in enumerate(cluster.nodes)
            if node.is_schedulable and (row in closing or not self._task_counts[row])
        ]
        sources: dict[tuple[ServiceKey, int], list[NodeId]] = {}
        specs: dict[tuple[ServiceKey, int], ServiceSpec] = {}
        shares: dict[tuple[ServiceKey, int], RunningTasks] = {}
        for row in sorted(closing):
            node = cluster.nodes[row]
            for tasks in _tasks_to_move(node):
                assert tasks.spec is not None
                key = (tasks.service, id(tasks.spec))  # revisions of a service are moved apart
                sources.setdefault(key, []).extend([node.node_id] * tasks.count)
                specs[key], shares[key] = tasks.spec, tasks
        ties = self._release_members({cluster.nodes[row].node_id for row in closing})
        groups = [
            replace(
                build_replacement_group(shares[key], len(listed), RoomRule.CPU_AND_MEMORY),
                project_tie=ties.get(key[0]),
            )
            for key, listed in sources.items()
        ]
        result = place(update_placement_view(cluster, cordoned), groups)
        if result.unplaced or not self._keeps_replicas_spread(specs, result.groups):
            return None
        moves: list[Move] = []
        placed = list(zip(result.groups, sources.values(), strict=True))
        for group, listed in (
            placed[turn] for turn in result.group_order
        ):  # in the order of placement
            gpu_ids = group.gpu_ids or ((),) * len(listed)
            moves += [
                Move(group.service, source, target, devices)
                for source, target, devices in zip(listed, group.node_ids, gpu_ids, strict=True)
            ]
        if _splits_a_part([move for move in moves if move.service in ties]):
            return None
        return _Consolidation(closing, tuple(moves), float(self._prices[list(closing)].sum()))

    def _release_members(self, closing: AbstractSet[NodeId]) -> dict[ServiceKey, ProjectTie]:
        """Return the ties of the members on these nodes, in which those members have no node."""
        ties: dict[ServiceKey, ProjectTie] = {}
        for tie in self._projects:
            if leaving := [m.service for m in tie.members if m.node_id in closing]:
                members = (
                    replace(m, node_id=None) if m.service in leaving else m for m in tie.members
                )
                ties |= dict.fromkeys(leaving, replace(tie, members=tuple(members)))
        return ties

    def _keeps_replicas_spread(
        self, specs: dict[tuple[ServiceKey, int], ServiceSpec], groups: Sequence[PlacedGroup]
    ) -> bool:
        """Return whether no node gets more than half of a service's replicas."""
        arriving: Counter[tuple[ServiceKey, NodeId]] = Counter()
        for group in groups:
            arriving.update((group.service, node_id) for node_id in group.node_ids)
        wanted = {key[0]: spec.mode.replicas for key, spec in specs.items()}
        return all(
            wanted[service] <= 1
            or count + self._cluster.replica_counts[service].get(node_id, 0)
            <= replicas_per_domain_max(wanted[service])
            for (service, node_id), count in arriving.items()
        )


def _splits_a_part(moves: Sequence[Move]) -> bool:
    """Return whether members of a project that share a node would go to different ones."""
    routes = {(move.service.project, move.from_node, move.to_node) for move in moves}
    return len(routes) > len({route[:2] for route in routes})


def _emptiable_nodes_upper_bound(cluster: PlacementView, tasks: NDArray[np.int64]) -> int:
    """Return an upper bound of the nodes that can be emptied: the largest ones hold everything."""
    in_use = np.flatnonzero(tasks).tolist()
    kept = [
        (share.count * share.reservations.cpu_millis, share.count * share.reservations.memory_bytes)
        for row in in_use
        for share in _tasks_to_move(cluster.nodes[row])
    ]
    needed = 0
    for column in range(2):  # CPU and memory, in which every node is limited
        capacity = np.sort(cluster.capacity[in_use, column].astype(np.float64))[::-1]
        used = float(sum(amounts[column] for amounts in kept))
        needed = max(needed, int(np.searchsorted(np.cumsum(capacity), used)) + 1)
    return max(len(in_use) - needed, 0)


def _compute_room_after(cluster: PlacementView, moves: Iterable[Move]) -> NDArray[np.float64]:
    room, rows = cluster.room.copy(), cluster.row_by_node_id
    for move in moves:
        running = cluster.nodes[rows[move.from_node]].running_tasks
        need = next(tasks.need for tasks in running if tasks.service == move.service)
        room[rows[move.from_node]] += need[:2]
        room[rows[move.to_node]] -= need[:2]
    return room
