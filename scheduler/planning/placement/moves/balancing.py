"""Plans rebalancing moves that spread replicas and even out the load of nodes.

Replicas come first: one moves from a node that has more than its share of them to a node with at
least two fewer. Then load: a task moves from the fullest node to the emptiest one that can take it,
if the load of the fuller of the two drops by at least half of an average task's load. That makes
the move's share of the benefit at least half of its share of the disruption.

Each phase only lowers its own measure, and the second never raises the first's. So no move undoes
another, and the plan converges.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Final

from dray.model import ServiceKey, ServiceModeKind, ServiceSpec, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import PlacementView
from dray.scheduler.planning.placement.columns.request import TaskGroup
from dray.scheduler.planning.placement.columns.room import (
    RoomRule,
)
from dray.scheduler.planning.placement.fill import place_group, replicas_per_node_target
from dray.scheduler.planning.placement.node import PlacementNode, RunningTasks
from dray.scheduler.planning.placement.placement_state import PlacementState

BENEFIT_TO_DISRUPTION_RATIO_MIN: Final = 0.5
"""The minimum ratio of a move's share of the benefit to its share of the disruption."""

SERVICES_TRIED_MAX: Final = 16
"""Services of one node that are tried, the best first."""

TARGET_NODE_BATCH_SIZES: Final = (1, 8, 64)
"""How many of the emptiest nodes are tried in each attempt, before all nodes are."""


def plan_balancing_moves(
    cluster: PlacementView, budget_moves: int, unmovable: AbstractSet[ServiceKey]
) -> tuple[tuple[Move, ...], tuple[float, float]]:
    """Return the moves, and the highest load of a node before and after them.

    Args:
        cluster: The cluster; not changed.
        unmovable: Services that are not moved.
    """
    balancer = _Balancer(cluster, unmovable)
    before = float(balancer.load_by_node().max(initial=0.0))
    moves: list[Move] = []
    while len(moves) < budget_moves and (
        move := balancer.next_move_to_spread_replicas() or balancer.next_move_to_balance_load()
    ):
        moves.append(move)
    return tuple(moves), (before, float(balancer.load_by_node().max(initial=0.0)))


class _Balancer:
    """The nodes' state while moves are chosen, one at a time."""

    def __init__(self, view: PlacementView, unmovable: AbstractSet[ServiceKey]) -> None:
        self._view = view
        self._placement_state = PlacementState(view)
        self._movable_tasks_by_node = [_movable_tasks(node, unmovable) for node in view.nodes]
        self._tasks_by_service = {t.service: t for node in view.nodes for t in node.running_tasks}
        self._services_with_data = {
            tasks.service
            for node in view.nodes
            for tasks in node.running_tasks
            if tasks.can_move_with_data
        }
        self._capacity = view.capacity[:, :2].astype(np.float64)
        self._capacity -= np.array([n.host_load[:2] for n in view.nodes]).reshape(-1, 2)
        self._capacity[~view.accepts_new] = np.inf  # neither a source nor a target
        self._used_resources = np.array(
            [_used_cpu_and_memory(node) for node in view.nodes]
        ).reshape(-1, 2)
        self._load_reduction_min = (
            BENEFIT_TO_DISRUPTION_RATIO_MIN
            * float(self.load_by_node().sum())
            / max(view.task_count, 1)
        )
        self._is_node_exhausted = np.array(
            [not movable for movable in self._movable_tasks_by_node], dtype=np.bool_
        )
        self._services_to_spread = sorted(self._find_services_to_spread(), reverse=True)
        self._task_group_by_service: dict[ServiceKey, TaskGroup] = {}

    def load_by_node(self) -> NDArray[np.float64]:
        """Return the larger of each node's used shares of CPU and memory: float64[n_nodes]."""
        loads: NDArray[np.float64] = (self._used_resources / np.maximum(self._capacity, 1)).max(
            axis=1, initial=0.0
        )
        return loads

    def next_move_to_spread_replicas(self) -> Move | None:
        """Move a replica off a node with more than its share of them."""
        while self._services_to_spread:
            service = self._services_to_spread[-1]
            counts = self._replica_counts_by_node(service)
            has_any = np.array([service in movable for movable in self._movable_tasks_by_node])
            source = int(np.where(has_any, counts, -1).argmax())
            if (
                counts[source] > replicas_per_node_target(self._service_spec(service).mode.replicas)
                and has_any[source]
            ):
                move = self._try_move(service, source, counts + 1 < counts[source])
                if move is not None:
                    return move
            self._services_to_spread.pop()
        return None

    def next_move_to_balance_load(self) -> Move | None:
        """Move a task off the fullest node that has one for which that is worth it."""
        while not self._is_node_exhausted.all():
            loads = self.load_by_node()
            source = int(np.where(self._is_node_exhausted, -1.0, loads).argmax())
            load_max = loads[source] - self._load_reduction_min  # of the fuller node afterwards
            if loads[self._view.accepts_new].min(initial=np.inf) >= load_max:
                return None
            for service in self._best_services_to_move(source, loads):
                counts, spec = self._replica_counts_by_node(service), self._service_spec(service)
                keeps_apart = counts + 1 <= max(
                    replicas_per_node_target(spec.mode.replicas), int(counts[source])
                )
                allowed = (loads + self._task_load_by_node(service) <= load_max) & (
                    keeps_apart | (spec.mode.replicas <= 1)
                )
                move = self._try_move(service, source, allowed)
                if move is not None:
                    return move
            self._is_node_exhausted[source] = True
        return None

    def _find_services_to_spread(self) -> Iterator[ServiceKey]:
        """Yield the services with more than their share of replicas on a node."""
        for service in {service for movable in self._movable_tasks_by_node for service in movable}:
            replicas = self._view.services[service].mode.replicas
            count_max = max(self._view.replica_counts[service].values())
            if replicas > 1 and count_max > replicas_per_node_target(replicas):
                yield service

    def _best_services_to_move(self, source: int, loads: NDArray[np.float64]) -> list[ServiceKey]:
        """Return the services of a node whose move to the emptiest one would gain most.

        Those with data come last, since a move pauses them.
        """
        emptiest = int(np.where(self._view.accepts_new, loads, np.inf).argmin())
        ranked = []
        for service in self._movable_tasks_by_node[source]:
            left = self._used_resources[source] - _weigh(self._tasks_by_service[service])
            relieved = (left / np.maximum(self._capacity[source], 1)).max()
            after = max(relieved, loads[emptiest] + self._task_load_by_node(service)[emptiest])
            if loads[source] - relieved >= self._load_reduction_min:
                counts = self._placement_state.replica_counts[service]
                beside = counts.get(emptiest, 0) - counts.get(source, 0)
                has_data = service in self._services_with_data
                ranked.append((has_data, round(float(after), 6), beside, service))
        return [service for *_, service in sorted(ranked)[:SERVICES_TRIED_MAX]]

    def _try_move(
        self, service: ServiceKey, source: int, allowed: NDArray[np.bool_]
    ) -> Move | None:
        """Move a task to the emptiest of the allowed nodes that takes it; None: none does."""
        allowed = allowed & self._view.accepts_new
        allowed[source] = False
        rows = np.flatnonzero(allowed)
        rows = rows[np.argsort(self.load_by_node()[rows], kind="stable")]
        group = self._task_group_by_service.get(service) or build_replacement_group(
            replace(self._tasks_by_service[service], spec=self._service_spec(service)),
            1,
            RoomRule.MEMORY,
        )
        self._task_group_by_service[service] = group
        for count in dict.fromkeys(
            min(size, len(rows)) for size in (*TARGET_NODE_BATCH_SIZES, len(rows))
        ):
            among = np.zeros(len(allowed), dtype=np.bool_)
            among[rows[:count]] = True
            with self._placement_state.restrict_to_nodes(
                self._placement_state.request_for(group), among
            ):
                placed_rows = place_group(self._placement_state, group).node_rows if count else []
            if placed_rows:
                self._record_move(group, source, placed_rows[0])
                nodes = self._view.nodes
                return Move(service, nodes[source].node_id, nodes[placed_rows[0]].node_id)
        return None

    def _record_move(self, group: TaskGroup, source: int, target: int) -> None:
        """Count a task on its new node, and no longer on the old one."""
        self._placement_state.release_task(group, source)
        amounts = np.array(_weigh(self._tasks_by_service[group.service]))
        self._used_resources[source] -= amounts
        self._used_resources[target] += amounts
        movable = self._movable_tasks_by_node[source]
        movable[group.service] -= 1
        if not movable[group.service]:
            del movable[group.service]
            self._is_node_exhausted[source] |= not movable

    def _service_spec(self, service: ServiceKey) -> ServiceSpec:
        return self._view.services[service]

    def _task_load_by_node(self, service: ServiceKey) -> NDArray[np.float64]:
        """Return what one task adds to the load of each node, at most: float64[n_nodes]."""
        amounts = np.array(_weigh(self._tasks_by_service[service]), dtype=np.float64)
        added: NDArray[np.float64] = (amounts / np.maximum(self._capacity, 1)).max(axis=1)
        return added

    def _replica_counts_by_node(self, service: ServiceKey) -> NDArray[np.int64]:
        """Return the replicas of a service on each node: int64[n_nodes]."""
        counts = np.zeros(len(self._view.nodes), dtype=np.int64)
        for row, count in self._placement_state.replica_counts[service].items():
            counts[row] = count
        return counts


def _movable_tasks(
    node: PlacementNode, unmovable: AbstractSet[ServiceKey]
) -> dict[ServiceKey, int]:
    """Return the number of movable tasks of each service; none if the node takes no new ones.

    Tasks with GPUs stay, since their devices may be unknown. So do those of a service of which the
    node runs several revisions: it is being updated.
    """
    if not node.is_schedulable:
        return {}
    shares = Counter(tasks.service for tasks in node.running_tasks)
    return {
        tasks.service: tasks.count
        for tasks in node.running_tasks
        if is_movable(tasks, unmovable)
        and tasks.reservations.gpu is None
        and shares[tasks.service] == 1
    }


def _weigh(tasks: RunningTasks) -> tuple[int, int]:
    """Return a task's CPU and memory in a load. The least CPU makes idle tasks count too."""
    need, (cpu_millis, memory_bytes) = tasks.need, tasks.reservations.counted
    memory_bytes = memory_bytes if tasks.reservations.memory_bytes else 0
    return max(need.cpu_millis, cpu_millis), max(need.memory_bytes, memory_bytes)


def _used_cpu_and_memory(node: PlacementNode) -> tuple[int, int]:
    """Return the CPU and memory that a node's tasks count toward its load."""
    used = [(tasks.count, _weigh(tasks)) for tasks in node.running_tasks]
    return (
        sum(count * amounts[0] for count, amounts in used),
        sum(count * amounts[1] for count, amounts in used),
    )


@dataclass(frozen=True, slots=True)
class Move:
    """Moves one task of a service to another node, start-first.

    Attributes:
        service: The service; any of its tasks on that node.
        from_node: The node that it leaves.
        to_node: The node of its successor.
        gpu_ids: The devices that the successor gets.
    """

    service: ServiceKey
    from_node: NodeId
    to_node: NodeId
    gpu_ids: tuple[str, ...] = ()


def is_movable(tasks: RunningTasks, unmovable: AbstractSet[ServiceKey]) -> bool:
    """Return whether these running tasks may be moved; `unmovable` lists services that stay."""
    spec = tasks.spec
    if spec is None or tasks.stopping_count or spec.dray.singleton:
        return False
    if tasks.is_pinned_by_volume and not tasks.can_move_with_data:
        return False
    return spec.mode.kind is ServiceModeKind.REPLICATED and tasks.service not in unmovable


def node_loads(cluster: PlacementView, room: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the larger of each node's needed shares of CPU and memory: float64[n_nodes]."""
    capacity = cluster.capacity[:, :2].astype(np.float64)
    used = capacity - room
    shares: NDArray[np.float64] = np.divide(
        used, capacity, out=np.zeros_like(used), where=capacity > 0
    ).max(axis=1, initial=0.0)
    return shares


def build_replacement_group(tasks: RunningTasks, count: int, rule: RoomRule) -> TaskGroup:
    """Return a group of successors of running tasks; the numbers of its slots are arbitrary."""
    service, spec = tasks.service, tasks.spec
    assert spec is not None
    slots = tuple(
        SlotKey(service.project, service.service, number) for number in range(1, count + 1)
    )
    return TaskGroup(service, spec, slots, spec.mode.replicas + 1, need=tasks.need, room_rule=rule)
