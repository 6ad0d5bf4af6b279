"""Chooses the tasks that leave a node under memory pressure.

A task moves start-first, to a node that stays out of pressure with it. If there is none and a kill
is near, any node will do that ends up clearly better off than the source is. A task moves at most
once a day, so nothing goes back and forth, and a leak does not tour the cluster. A task that stays
within its reservation is not moved.

A small project moves as a whole before any project is split. A split takes the member that is least
connected to those that stay.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.memory import free_memory_min, free_memory_target
from dray.model import NodeCondition, NodeUsage, RebalanceMode, TaskAssignment
from dray.names import NodeId
from dray.scheduler.planning.placement import PlacementNode, PlacementView, RunningTasks
from dray.scheduler.planning.placement.columns.arrays import np
from dray.scheduler.planning.placement.columns.room import MEMORY, RoomRule
from dray.scheduler.planning.placement.fill import place_group
from dray.scheduler.planning.placement.moves.balancing import (
    PART_TASKS_MAX,
    build_replacement_group,
    is_movable,
    place_together,
)
from dray.scheduler.planning.placement.needs import MARGIN
from dray.scheduler.planning.placement.placement_state import PlacementState
from dray.scheduler.planning.rebalance.moves import (
    CONCURRENT_MOVES_MAX,
    can_spare_task,
    live_tasks_of_slot,
    snapshot_after_moves,
    unmovable_services,
)
from dray.scheduler.planning.rebalance.projects import list_running_ties
from dray.scheduler.planning.reconcile.data.project_groups import CLIENT_LINK, DATABASE_LINK
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.records import MovesRecord, RebalancingRecord, TaskMove

TASK_REST_S: Final = 86_400.0
NODE_REST_S: Final = 75.0  # after a move: the old task must exit, and kills are reported for 60 s
# Available memory, in parts of `free_memory_min`:
CRITICAL_LEVEL: Final = 0.5  # below this, a kill is near
GAIN_LEVEL_MIN: Final = 0.2  # by this much a target must then stay above the source
USEFUL_LEVEL_MIN: Final = 0.2  # a task that uses less is not worth a restart
RELIEFS_MAX: Final = 1_000  # that are remembered


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A task that may leave, with what it uses now, or used when it was killed."""

    task: TaskAssignment
    share: RunningTasks
    used_bytes: int
    is_killed: bool


@dataclass(frozen=True, slots=True)
class _Unit:
    """Tasks that leave together.

    Attributes:
        cut_weight: The weight of their links to the members of their project that stay.
        splits_project: Their project is on one node so far, and would then be on two.
    """

    tasks: tuple[_Candidate, ...]
    cut_weight: int = 0
    splits_project: bool = False

    @property
    def used_bytes(self) -> int:
        return sum(item.used_bytes for item in self.tasks)

    @property
    def is_killed(self) -> bool:
        return any(item.is_killed for item in self.tasks)


def list_recent_reliefs(record: MovesRecord, now_unix_s: PlannerTime) -> list[TaskMove]:
    """Return the relieving moves whose tasks must not move again yet."""
    # Ended moves are no running timers, so a later leader may find them in its future.
    recent = [move for move in record.reliefs if abs(now_unix_s - move.since_unix_s) < TASK_REST_S]
    return recent[-RELIEFS_MAX:]


def _find_resting_nodes(record: MovesRecord, now_unix_s: PlannerTime) -> set[NodeId]:
    """Return the nodes whose reports may not show the effect of an earlier move yet."""
    recent = (m for m in record.reliefs if abs(now_unix_s - m.since_unix_s) < NODE_REST_S)
    return {move.from_node for move in (*recent, *(record.run.moves if record.run else ()))}


def find_nodes_to_relieve(context: PlanningContext, record: MovesRecord) -> dict[NodeId, NodeUsage]:
    """Return the nodes that are out of memory; resting ones only if tasks were killed."""
    resting = _find_resting_nodes(record, context.now_unix_s)
    return {
        node_id: node.usage
        for node_id, node in context.observed.nodes.items()
        if node.usage and node.usage.memory_missing_bytes > 0
        if node_id not in resting or _has_run_out(node.usage)
        if node.condition is NodeCondition.READY and context.is_registered(node_id)
    }


def plan_relief(
    context: PlanningContext, node_columns: ClusterViewBuilder, record: MovesRecord
) -> list[TaskMove]:
    """Return the moves to begin now, beside those in progress."""
    nodes = find_nodes_to_relieve(context, record)
    if not nodes:
        return []
    in_progress = record.run.moves if record.run else ()
    snapshot = snapshot_after_moves(context.snapshot, in_progress)
    planner = _Planner(context, node_columns.current_view(snapshot, context.observed), record)
    moves = list(in_progress)
    for node_id, usage in sorted(nodes.items(), key=lambda item: -item[1].memory_missing_bytes):
        planner.relieve(node_id, usage, moves)
    return moves[len(in_progress) :]


class _Planner:
    """The nodes' room and available memory while moves are chosen."""

    def __init__(self, context: PlanningContext, view: PlacementView, record: MovesRecord) -> None:
        self._context, self._view, self._state = context, view, PlacementState(view)
        general = (context.snapshot.rebalancing or RebalancingRecord()).settings.mode
        self._unmovable = unmovable_services(
            context.snapshot,
            context.observed,
            lambda mode: (mode or general) is not RebalanceMode.OFF,
        )
        ties = list_running_ties(context.snapshot, context.observed, view)
        self._tie_by_member = {member.service: tie for tie in ties for member in tie.members}
        latest = {move.slot: move for move in list_recent_reliefs(record, context.now_unix_s)}
        # A failover or a drain may have put a slot on another full node since.
        self._resting = {
            slot
            for slot, move in latest.items()
            for item in live_tasks_of_slot(context, slot)
            if item.node_id == move.to_node or item.task.task_id == move.task_id
        }
        self._resting |= {move.slot for move in (record.run.moves if record.run else ())}
        self._resting_nodes = _find_resting_nodes(record, context.now_unix_s)
        memory = [self._measure_memory(node) for node in view.nodes]
        self._available_bytes, self._minimum_bytes, self._target_bytes = np.array(
            [(free, free_memory_min(total), free_memory_target(total)) for free, total in memory],
            dtype=np.float64,
        ).T

    def _measure_memory(self, node: PlacementNode) -> tuple[int, int]:
        """Return a node's available and total memory."""
        context = self._context
        observation = context.node_observation(node.node_id)
        if observation is None or (usage := observation.usage) is None or _has_run_out(usage):
            return 0, 0
        assignment = context.snapshot.assignments.get(node.node_id)
        needs = {tasks.service: tasks.need for tasks in node.running_tasks}
        # Tasks that are starting, or are on their way there, will need their estimates.
        due_bytes = sum(t.count * needs[t.service].memory_bytes for t in node.running_tasks)
        for task in assignment.tasks if assignment else ():
            need, used = needs.get(task.slot.service_key), context.observed.usage.get(task.task_id)
            attempt = context.observed.attempts.get(task.task_id)
            if need and attempt and not task.stop and (used or attempt.exit_code == 0):
                is_new = context.now_unix_s - attempt.started_unix_s < NODE_REST_S
                growth = need.peak_bytes - used.needed_bytes if used and is_new else 0
                due_bytes -= need.memory_bytes - max(0, growth)
        total = usage.memory_total_bytes or node.capacity.memory_bytes
        return total - usage.memory_bytes - max(0, due_bytes), total

    def relieve(self, node_id: NodeId, usage: NodeUsage, moves: list[TaskMove]) -> None:
        """Add the moves that free what a node is missing, as far as there are any."""
        minimum = max(1, free_memory_min(usage.memory_total_bytes))
        missing_bytes = usage.memory_missing_bytes
        available = free_memory_target(usage.memory_total_bytes) - missing_bytes
        candidates = self._list_candidates(node_id, usage)
        available += self._add_moves(node_id, candidates, missing_bytes, None, moves)
        if (missing_bytes := int(CRITICAL_LEVEL * minimum) - available) > 0:
            level = max(0, available) / minimum + GAIN_LEVEL_MIN
            self._add_moves(node_id, candidates, missing_bytes, level, moves)

    def _add_moves(
        self,
        source: NodeId,
        candidates: Sequence[_Unit],
        missing_bytes: int,
        level: float | None,
        moves: list[TaskMove],
    ) -> int:
        """Add moves to nodes that keep `level` (None: stay out of pressure); return the bytes."""

        def rank(unit: _Unit) -> tuple[int, ...]:
            # A killed task is disrupted anyway. Of units that cut equal links, the smallest that is
            # enough comes first, or else the largest.
            surplus = unit.used_bytes - missing_bytes
            harm = unit.cut_weight >= DATABASE_LINK, unit.splits_project, unit.cut_weight
            return not unit.is_killed, *harm, surplus < 0, abs(surplus)

        now_unix_s, freed_bytes = self._context.now_unix_s, 0
        for unit in sorted(candidates, key=rank):
            tasks = [item.task for item in unit.tasks]
            if freed_bytes >= missing_bytes:
                break
            if any(task.slot in self._resting for task in tasks):
                continue
            if len(moves) + len(tasks) > CONCURRENT_MOVES_MAX:
                if unit.is_killed:
                    continue
                break  # waiting for the moves in progress is better than splitting a project
            if target := self._reserve_target(unit, source, level, moves):
                moves += [TaskMove(t.slot, t.task_id, source, target, now_unix_s) for t in tasks]
                self._resting.update(task.slot for task in tasks)
                freed_bytes += unit.used_bytes
        return freed_bytes

    def _form_units(self, node_id: NodeId, candidates: Sequence[_Candidate]) -> list[_Unit]:
        """Return each task alone, and the members of each project together if all may leave."""
        by_service, units = {item.share.service: item for item in candidates}, []
        for item in candidates:
            key, cut_weight, is_whole = item.share.service, 0, False
            if tie := self._tie_by_member.get(key):
                part = [member.service for member in tie.members if member.node_id == node_id]
                is_anchored = node_id in tie.data_nodes
                if len(part) > 1 or is_anchored:
                    cut_weight = 1 + sum(tie.weigh_link(key, other) for other in part)
                    is_whole = len(part) == len(tie.members)
                may_leave = not is_anchored and all(other in by_service for other in part)
                if may_leave and 1 < len(part) <= PART_TASKS_MAX and key == part[0]:
                    units.append(_Unit(tuple(by_service[other] for other in part)))
            if item.is_killed and cut_weight < CLIENT_LINK:
                cut_weight, is_whole = 0, False  # no healthy task restarts to follow it
            units.append(_Unit((item,), cut_weight, is_whole))
        return units

    def _list_candidates(self, node_id: NodeId, usage: NodeUsage) -> list[_Unit]:
        context, view = self._context, self._view
        assignment = context.snapshot.assignments.get(node_id)
        if assignment is None:
            return []
        shares = {t.service: t for t in view.nodes[view.row_by_node_id[node_id]].running_tasks}
        killed = {k.task_id: k.used_bytes for k in usage.memory_kills if not k.is_over_limit}
        candidates, stopping_bytes = [], 0
        for task in assignment.tasks:
            share, measured = (
                shares.get(task.slot.service_key),
                context.observed.usage.get(task.task_id),
            )
            used_bytes = max(measured.needed_bytes if measured else 0, killed.get(task.task_id, 0))
            stopping_bytes += used_bytes * task.stop
            live = live_tasks_of_slot(context, task.slot)
            if share is None or task.stop or len(live) != 1:
                continue
            if not is_movable(share, self._unmovable) or context.has_reported_final_exit(live[0]):
                continue
            if task.task_id in killed:
                candidates.append(
                    _Candidate(task, share, used_bytes or share.need.memory_bytes, True)
                )
            elif used_bytes > share.reservations.memory_bytes:
                candidates.append(_Candidate(task, share, used_bytes, False))
        units = self._form_units(node_id, candidates)
        if stopping_bytes >= usage.memory_missing_bytes or node_id in self._resting_nodes:
            return [unit for unit in units if unit.is_killed]
        size_min = USEFUL_LEVEL_MIN * free_memory_min(usage.memory_total_bytes)
        small = [item.used_bytes for item in candidates if item.used_bytes < size_min]
        if (
            sum(small) >= usage.memory_total_bytes / 4 > 0
        ):  # there are so many that they are a cause
            size_min = max(small) / 2
        return [unit for unit in units if unit.is_killed or unit.used_bytes >= size_min]

    def _reserve_target(
        self, unit: _Unit, source: NodeId, level: float | None, moves: Sequence[TaskMove]
    ) -> NodeId | None:
        """Place a unit's successors; they need available memory, and prefer room by estimates."""
        kept_bytes = self._target_bytes if level is None else level * self._minimum_bytes
        spare_bytes = np.where(self._view.accepts_new, self._available_bytes - kept_bytes, -1)
        spare_bytes[self._view.row_by_node_id[source]] = -1
        sizes = [_estimate_size(item, level, float(spare_bytes.max())) for item in unit.tasks]
        if len(sizes) > 1 and sum(sizes) > spare_bytes.max() and not unit.is_killed:
            # Members rarely peak at the same time, so their margins are no reason for a split.
            sizes = [item.used_bytes for item in unit.tasks]
        allowed = spare_bytes >= sum(sizes)
        if not allowed.any() or not all(
            item.is_killed or can_spare_task(self._context, moves, item.task.slot)
            for item in unit.tasks
        ):
            return None
        state, rule = self._state, RoomRule.NO_PRESSURE if level is None else RoomRule.ANY
        groups = [
            replace(
                build_replacement_group(item.share, 1, rule),
                need=item.share.need._replace(memory_bytes=size),
                leaving_task_nodes=(source,),
            )
            for item, size in zip(unit.tasks, sizes, strict=True)
        ]
        if tie := self._tie_by_member.get(groups[0].service):
            homes = state.node_mask(member.node_id for member in tie.members if member.node_id)
            costs = np.where(homes, -np.inf, -state.capacity_table.room[:, MEMORY])
            row = place_together(state, groups, allowed, costs)
        else:
            with state.restrict_to_nodes(state.request_for(groups[0]), allowed):
                row = next(iter(place_group(state, groups[0]).node_rows), None)
        if row is None:
            return None
        self._available_bytes[row] -= sum(sizes)
        return self._view.nodes[row].node_id


def _estimate_size(candidate: _Candidate, level: float | None, spare_bytes_max: float) -> int:
    """Return the memory that a task's successor needs on its node."""
    need, size = candidate.share.need, candidate.used_bytes
    if level is None:
        return max(int(MARGIN * size), 0 if need.is_guess else need.memory_bytes)
    if not candidate.is_killed:
        return size
    # An old peak that fits nowhere must not keep it from a node with twice what it got.
    return int(min(MARGIN * max(size, need.peak_bytes), max(2 * size, spare_bytes_max)))


def _has_run_out(usage: NodeUsage) -> bool:
    """Return whether a node's available memory may only be what a kill has freed."""
    return any(not kill.is_over_limit for kill in usage.memory_kills)
