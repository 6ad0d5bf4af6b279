"""Plans rebalancing moves that spread replicas, gather projects and even out the load of nodes.

Replicas come first: one moves from a node that has more than its share of them to a node with at
least two fewer. Then projects: the members of a group on one node (a part) join another part, if
all of them have room there.

Then load: a task or a whole part moves from the fullest node to the emptiest one that can take it,
if the load of the fuller of the two drops by at least half of an average task's load. That makes
the move's share of the benefit at least half of its share of the disruption.

No phase raises the measure of an earlier one, and a part is only split if its node lacks room for
it. So no move undoes another, and the plan converges.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from dray.model import ServiceKey, ServiceModeKind, ServiceSpec, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import PlacementView
from dray.scheduler.planning.placement.columns.request import ProjectTie, TaskGroup
from dray.scheduler.planning.placement.columns.room import (
    CPU,
    MEMORY,
    RoomRule,
)
from dray.scheduler.planning.placement.fill import (
    place_group,
    place_on_row,
    replicas_per_node_target,
)
from dray.scheduler.planning.placement.node import PlacementNode, RunningTasks
from dray.scheduler.planning.placement.placement_state import PlacementState

BENEFIT_TO_DISRUPTION_RATIO_MIN: Final = 0.5
"""The minimum ratio of a move's share of the benefit to its share of the disruption."""

SERVICES_TRIED_MAX: Final = 16
"""Services of one node that are tried, the best first."""

TARGET_NODE_BATCH_SIZES: Final = (1, 8, 64)
"""How many of the emptiest nodes are tried in each attempt, before all nodes are."""

PART_TASKS_MAX: Final = 8
"""A part with more tasks does not move for load or memory, because they all start at once."""

PART_TARGETS_TRIED_MAX: Final = 8
"""Nodes with room that are tried for a part."""

_Unit: TypeAlias = tuple[ServiceKey, ...]  # one task of each; they move together


def plan_balancing_moves(
    cluster: PlacementView,
    budget_moves: int,
    unmovable: AbstractSet[ServiceKey],
    projects: Sequence[ProjectTie] = (),
) -> tuple[tuple[Move, ...], tuple[float, float]]:
    """Return the moves, and the highest load of a node before and after them.

    Args:
        cluster: The cluster; not changed.
        unmovable: Services that are not moved.
    """
    balancer = _Balancer(cluster, unmovable, projects)
    before = float(balancer.load_by_node().max(initial=0.0))
    moves: list[Move] = []
    while len(moves) < budget_moves and (
        step := balancer.spread_replicas()
        or balancer.gather_project()
        or balancer.balance_load(budget_moves - len(moves))
    ):
        moves += step
    return tuple(moves[:budget_moves]), (before, float(balancer.load_by_node().max(initial=0.0)))


class _Balancer:
    """The nodes' state while moves are chosen, one at a time."""

    def __init__(
        self,
        view: PlacementView,
        unmovable: AbstractSet[ServiceKey],
        projects: Sequence[ProjectTie],
    ) -> None:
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
        self._projects_to_gather = list(reversed(projects))
        self._tie_by_member = {member.service: tie for tie in projects for member in tie.members}
        self._row_by_member = {
            member.service: view.row_by_node_id[member.node_id]
            for tie in projects
            for member in tie.members
            if member.node_id is not None
        }

    def load_by_node(self) -> NDArray[np.float64]:
        """Return the larger of each node's used shares of CPU and memory: float64[n_nodes]."""
        loads: NDArray[np.float64] = (self._used_resources / np.maximum(self._capacity, 1)).max(
            axis=1, initial=0.0
        )
        return loads

    def spread_replicas(self) -> list[Move]:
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
                    return [move]
            self._services_to_spread.pop()
        return []

    def gather_project(self) -> list[Move]:
        """Move parts of a split project, so that it depends on fewer nodes."""
        while self._projects_to_gather:
            for unit, allowed in self._list_gatherings(self._projects_to_gather[-1]):
                if moves := self._try_part_move(unit, allowed):
                    return [replace(move, is_gathering=True) for move in moves]
            self._projects_to_gather.pop()
        return []

    def _list_gatherings(self, tie: ProjectTie) -> Iterator[tuple[_Unit, NDArray[np.bool_]]]:
        """Yield members that could move, with their possible targets; the best choice first."""
        parts = self._find_parts(tie)
        if len(parts) < 2:
            return
        free = {row: part for row, part in parts.items() if self._may_leave(tie, part, row)}
        with_data = {self._row_by_member[m.service] for m in tie.members if m.has_data}
        with_data |= {self._view.row_by_node_id[node_id] for node_id in tie.data_nodes}
        loads, rows = self.load_by_node(), np.arange(len(self._view.nodes))
        targets = sorted(
            parts, key=lambda row: (row in free, row not in with_data, -len(parts[row]), loads[row])
        )
        # A member that cannot move, such as a cache, does not keep the others from their data.
        dataless = [(key, row) for row in parts if row not in with_data for key in parts[row]]
        followers = tuple(key for key, row in dataless if key in self._movable_tasks_by_node[row])
        yield from ((followers, rows == target) for target in targets if target in with_data)
        for target in targets if len(free) == len(parts) else targets[: len(parts) - len(free)]:
            yield tuple(key for row in free if row != target for key in free[row]), rows == target
        if len(free) == len(parts):
            yield tuple(key for part in free.values() for key in part), ~np.isin(rows, targets)
        for target in targets:
            yield from ((part, rows == target) for row, part in free.items() if row != target)

    def _find_parts(self, tie: ProjectTie) -> dict[int, _Unit]:
        parts: dict[int, _Unit] = {self._view.row_by_node_id[n]: () for n in sorted(tie.data_nodes)}
        for member in tie.members:
            row = self._row_by_member[member.service]
            parts[row] = (*parts.get(row, ()), member.service)
        return parts

    def _may_leave(self, tie: ProjectTie, part: _Unit, row: int) -> bool:
        """Return whether a part can move without leaving anything of its project behind."""
        is_anchored = self._view.nodes[row].node_id in tie.data_nodes
        return not is_anchored and all(key in self._movable_tasks_by_node[row] for key in part)

    def balance_load(self, moves_max: int) -> list[Move]:
        """Move a task or a part off the fullest node that has one for which that is worth it."""
        while not self._is_node_exhausted.all():
            loads = self.load_by_node()
            source = int(np.where(self._is_node_exhausted, -1.0, loads).argmax())
            load_max = loads[source] - self._load_reduction_min  # of the fuller node afterwards
            if loads[self._view.accepts_new].min(initial=np.inf) >= load_max:
                return []
            for unit in self._best_units_to_move(source, loads):
                counts, spec = self._replica_counts_by_node(unit[0]), self._service_spec(unit[0])
                keeps_apart = counts + 1 <= max(
                    replicas_per_node_target(spec.mode.replicas), int(counts[source])
                )
                load_max = loads[source] - len(unit) * self._load_reduction_min
                allowed = (loads + self._unit_load_by_node(unit) <= load_max) & (
                    keeps_apart | (spec.mode.replicas <= 1)
                )
                if len(unit) == 1 and (move := self._try_move(unit[0], source, allowed)):
                    return [move]
                if 1 < len(unit) <= moves_max and (moves := self._try_part_move(unit, allowed)):
                    return moves
            self._is_node_exhausted[source] = True
        return []

    def _find_services_to_spread(self) -> Iterator[ServiceKey]:
        """Yield the services with more than their share of replicas on a node."""
        for service in {service for movable in self._movable_tasks_by_node for service in movable}:
            replicas = self._view.services[service].mode.replicas
            count_max = max(self._view.replica_counts[service].values())
            if replicas > 1 and count_max > replicas_per_node_target(replicas):
                yield service

    def _list_units(self, source: int) -> dict[_Unit, int]:
        """Return what may leave a node, with the weight of the links that its move would cut."""
        units: dict[_Unit, int] = {}
        lacks_memory = self._placement_state.capacity_table.room[source, MEMORY] < 0
        for service in self._movable_tasks_by_node[source]:
            if (tie := self._tie_by_member.get(service)) is None:
                units[service,] = 0
                continue
            part = self._find_parts(tie).get(source, ())
            if service not in part:
                continue  # its data is on another node, to which the planner moves it
            if len(part) <= PART_TASKS_MAX and self._may_leave(tie, part, source):
                units[part] = 0
            lacks_cpu = _sum_cpu_millis(tie, part) > self._view.capacity[source, CPU]
            if (lacks_memory or lacks_cpu) and service not in self._services_with_data:
                units.setdefault((service,), 1 + sum(tie.weigh_link(service, key) for key in part))
        return units

    def _best_units_to_move(self, source: int, loads: NDArray[np.float64]) -> list[_Unit]:
        """Return the tasks and parts of a node whose move to the emptiest one would gain most.

        Those with data come later, since a move pauses them, and moves that split a part come last.
        """
        emptiest = int(np.where(self._view.accepts_new, loads, np.inf).argmin())
        ranked = []
        for unit, cut_weight in self._list_units(source).items():
            left = self._used_resources[source] - self._weigh_unit(unit)
            relieved = (left / np.maximum(self._capacity[source], 1)).max()
            after = max(relieved, loads[emptiest] + self._unit_load_by_node(unit)[emptiest])
            if loads[source] - relieved >= len(unit) * self._load_reduction_min:
                counts = self._placement_state.replica_counts[unit[0]]
                beside = counts.get(emptiest, 0) - counts.get(source, 0)
                has_data = not self._services_with_data.isdisjoint(unit)
                ranked.append((cut_weight, has_data, round(float(after), 6), beside, unit))
        return [unit for *_, unit in sorted(ranked)[:SERVICES_TRIED_MAX]]

    def _try_part_move(self, unit: _Unit, allowed: NDArray[np.bool_]) -> list[Move]:
        """Move members of one project to the emptiest allowed node that takes them all."""
        if not unit:
            return []
        state, view, tie = self._placement_state, self._view, self._tie_by_member[unit[0]]
        groups = [
            build_replacement_group(self._tasks_by_service[key], 1, RoomRule.MEMORY) for key in unit
        ]
        cpu_millis = np.full(len(allowed), _sum_cpu_millis(tie, unit))
        for row, part in self._find_parts(tie).items():
            cpu_millis[row] += _sum_cpu_millis(tie, part)
        memory_bytes = sum(self._tasks_by_service[key].need.memory_bytes for key in unit)
        allowed = allowed & (cpu_millis <= view.capacity[:, CPU])
        allowed &= memory_bytes <= state.capacity_table.room[:, MEMORY]
        target = place_together(state, groups, allowed, self.load_by_node())
        if target is None:
            return []
        moves = []
        for group in groups:
            source = self._row_by_member[group.service]
            self._record_move(group, source, target)
            moves.append(
                Move(group.service, view.nodes[source].node_id, view.nodes[target].node_id)
            )
        return moves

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
        if group.service in self._row_by_member:
            self._row_by_member[group.service] = target
        movable = self._movable_tasks_by_node[source]
        movable[group.service] -= 1
        if not movable[group.service]:
            del movable[group.service]
            self._is_node_exhausted[source] |= not movable

    def _service_spec(self, service: ServiceKey) -> ServiceSpec:
        return self._view.services[service]

    def _weigh_unit(self, unit: _Unit) -> NDArray[np.float64]:
        weights = np.array([_weigh(self._tasks_by_service[key]) for key in unit], dtype=np.float64)
        total: NDArray[np.float64] = weights.sum(axis=0)
        return total

    def _unit_load_by_node(self, unit: _Unit) -> NDArray[np.float64]:
        """Return what a unit adds to the load of each node, at most: float64[n_nodes]."""
        amounts = self._weigh_unit(unit)
        added: NDArray[np.float64] = (amounts / np.maximum(self._capacity, 1)).max(axis=1)
        return added

    def _replica_counts_by_node(self, service: ServiceKey) -> NDArray[np.int64]:
        """Return the replicas of a service on each node: int64[n_nodes]."""
        counts = np.zeros(len(self._view.nodes), dtype=np.int64)
        for row, count in self._placement_state.replica_counts[service].items():
            counts[row] = count
        return counts


def place_together(
    state: PlacementState,
    groups: Sequence[TaskGroup],
    allowed: NDArray[np.bool_],
    costs: NDArray[np.float64],
) -> int | None:
    """Place single tasks on the cheapest allowed row that takes them all, and return that row."""
    for group in groups:
        allowed = allowed & state.attribute_masks_for(state.request_for(group)).eligible_nodes
    rows, mark = np.flatnonzero(allowed & state.view.accepts_new), len(state.allocations)
    for row in map(int, rows[np.argsort(costs[rows], kind="stable")][:PART_TARGETS_TRIED_MAX]):
        if all(place_on_row(state, group, row) for group in groups):
            return row
        state.undo_allocations_since(mark)
    return None


def _sum_cpu_millis(tie: ProjectTie, unit: _Unit) -> int:
    return sum(member.need.cpu_millis for member in tie.members if member.service in unit)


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
        is_gathering: It brings a split project together.
    """

    service: ServiceKey
    from_node: NodeId
    to_node: NodeId
    gpu_ids: tuple[str, ...] = ()
    is_gathering: bool = False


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
