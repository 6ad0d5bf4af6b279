"""Decides which services rebalancing may move, and chooses the next few moves among them.

A service may move with its replicated volumes. Such a move is stored like any other, but the
replication loop carries it out, and it is stop-first.

Moves are planned from the cluster as it will be when the moves in progress are done. So each is
still worthwhile when it starts, whatever has changed since the run began.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Final, NamedTuple

from dray.cluster.stop_first import stop_first_reason
from dray.data.databases import is_store
from dray.model import AffinityTarget, Assignment, RebalanceMode, ServiceKey, ServiceSpec, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement import (
    Move,
    MoveGoal,
    MovePlan,
    PlacementView,
    plan_moves,
    update_placement_view,
)
from dray.scheduler.planning.placement.conditions import parse_service_reference
from dray.scheduler.planning.rebalance.projects import find_returning_members, list_running_ties
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.budget import Disruption, DisruptionBudget, build_budget
from dray.scheduler.planning.reconcile.data.host_groups import get_host_ties
from dray.scheduler.planning.reconcile.data.layer_databases import list_reported_layers
from dray.scheduler.planning.reconcile.data.member_sets import find_set, list_peer_nodes
from dray.scheduler.planning.reconcile.data.project_groups import find_project_group
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.update_order import get_listening_ports
from dray.scheduler.planning.replication.groups import VolumeGroup, list_groups
from dray.scheduler.planning.replication.nodes import is_essential_manager
from dray.scheduler.planning.rollout import ACTIVE_ROLLOUT_STATES
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.records import MovesRun, RebalancingRecord, TaskMove
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RebalanceGoal

_MOVE_GOAL_BY_REBALANCE_GOAL: Final = {
    RebalanceGoal.EVEN: MoveGoal.REBALANCE,
    RebalanceGoal.COMPACT: MoveGoal.COMPACT,
}

COPY_TIMEOUT_S: Final = 6 * 3_600.0  # a first copy may be large, and a move waits for jobs

CONCURRENT_MOVES_MAX: Final = 8
"""The maximum number of moves in progress."""

PLANNED_MOVES_MAX: Final = 4 * CONCURRENT_MOVES_MAX
"""Moves that are planned to choose from: some have to wait for a budget."""


class AllowedMoves(NamedTuple):
    """A plan, and the services that it may move only together with their volumes."""

    plan: MovePlan
    with_data: AbstractSet[ServiceKey]


def plan_allowed_moves(
    snapshot: Snapshot,
    observed: ObservedState,
    view: PlacementView,
    goal: RebalanceGoal,
    moves_max: int,
    run: MovesRun | None = None,
) -> AllowedMoves:
    """Plan the moves of a run; None: of one that a user would start now.

    An automatic run pauses a service to move its data only if the service itself says `on`.
    """
    is_automatic = run is not None and run.is_automatic
    general = (snapshot.rebalancing or RebalancingRecord()).settings.mode

    def is_wanted(mode: RebalanceMode | None) -> bool:
        if is_automatic:
            return (mode or general) is RebalanceMode.ON
        return mode is not RebalanceMode.OFF

    may_pause = not (is_automatic or (run and run.avoids_pauses))
    with_data = {
        key
        for key in list_services_with_movable_data(snapshot)
        if may_pause or snapshot.services[key].spec.dray.rebalance is RebalanceMode.ON
    }
    unmovable = unmovable_services(snapshot, observed, is_wanted, with_data)
    returning = find_returning_members(snapshot) if is_automatic else {}
    if returning:
        unmovable -= returning.keys() - unmovable_services(snapshot, observed, lambda _: True)
    projects = list_running_ties(snapshot, observed, view)
    unmovable = unmovable.union(run.left_alone if run else ())
    view, move_goal = mark_movable_data(view, with_data), _MOVE_GOAL_BY_REBALANCE_GOAL[goal]
    while True:  # each further pass has fewer services to move
        plan = plan_moves(view, moves_max, move_goal, unmovable, projects)
        refused = _find_unsafe_member_moves(snapshot, plan, run)
        refused |= _find_moves_that_end_failover(snapshot, plan)
        refused |= {
            m.service for m in plan.moves if returning.get(m.service, m.to_node) != m.to_node
        }
        if refused <= unmovable:
            return AllowedMoves(plan, with_data)
        unmovable |= refused


def _find_moves_that_end_failover(snapshot: Snapshot, plan: MovePlan) -> set[ServiceKey]:
    """Return the services whose data would go to a node from which nothing can fail over."""
    failing_over = {key for g in list_groups(snapshot) if g.loss_max_s for key in g.services}
    return {
        move.service
        for move in plan.moves
        if move.service in failing_over
        and is_essential_manager(snapshot, move.to_node)
        and not is_essential_manager(snapshot, move.from_node)
    }


def _find_unsafe_member_moves(
    snapshot: Snapshot, plan: MovePlan, run: MovesRun | None
) -> set[ServiceKey]:
    """Return the members that would get closer to their peers, or move while one of those does."""
    busy = {find_set(snapshot, move.slot.service_key) for move in (run.moves if run else ())}
    unsafe = set()
    for move in plan.moves:
        if (member_set := find_set(snapshot, move.service)) is None:
            continue
        peers = [
            snapshot.nodes[n]
            for n in list_peer_nodes(snapshot, move.service)
            if n in snapshot.nodes
        ]
        zones = [peer.zone for peer in peers]
        source, target = snapshot.nodes[move.from_node], snapshot.nodes[move.to_node]
        is_closer = peers.count(target) >= max(1, peers.count(source))
        is_closer |= zones.count(target.zone) > zones.count(source.zone)
        if is_closer or member_set in busy:
            unsafe.add(move.service)
        else:
            busy.add(member_set)
    return unsafe


def unmovable_services(
    snapshot: Snapshot,
    observed: ObservedState,
    is_wanted: Callable[[RebalanceMode | None], bool],
    with_data: AbstractSet[ServiceKey] = frozenset(),
) -> frozenset[ServiceKey]:
    """Return the services whose tasks stay where they are, besides those with local data.

    Those stay that do not want to move, that are being updated, that must not be repeated, of which
    two tasks cannot run at once (a fixed address, a host port, a store), that others have to be
    beside, whose disruption budget is 0, whose anonymous volumes would stay behind, and whose
    containers hold a database or cannot be inspected.

    Args:
        is_wanted: Returns whether a service with this `x-dray.rebalance` may be moved.
        with_data: The services whose moves are stop-first.
    """
    unmovable = {
        slot.service_key for node in observed.nodes.values() for slot in node.anonymous_volumes
    }
    unmovable |= {
        task.slot.service_key
        for node_id, node in observed.nodes.items()
        for task, _ in list_reported_layers(snapshot, node_id, node)
    }
    for key, record in snapshot.services.items():
        spec = record.spec
        rollout = snapshot.rollouts.get(key)
        is_updated = rollout is not None and rollout.state in ACTIVE_ROLLOUT_STATES
        has_budget = spec.dray.unavailable_max != 0
        stops_first = stop_first_reason(spec) or is_store(
            spec.task.container, get_listening_ports(snapshot, key)
        )
        if (
            is_updated
            or spec.awaits_outcome
            or not has_budget
            or not is_wanted(spec.dray.rebalance)
            or (key not in with_data and (stops_first or find_set(snapshot, key)))
        ):
            unmovable.add(key)
        if neighbours := _colocated_services(key, spec):
            unmovable |= {key, *neighbours}
    return frozenset(unmovable.union(get_host_ties(snapshot)))


def _colocated_services(key: ServiceKey, spec: ServiceSpec) -> list[ServiceKey]:
    """Return the services that a service must share a node with."""
    names = [
        rule.key
        for rule in spec.dray.affinities
        if rule.target is AffinityTarget.SERVICE and rule.required and not rule.anti
    ]
    return [parse_service_reference(name, key.project) for name in (*names, *spec.task.lenders)]


class CopyState(enum.Enum):
    """Where the data of a move is."""

    COPYING = enum.auto()
    ARRIVED = enum.auto()
    FAILED = enum.auto()


def list_services_with_movable_data(snapshot: Snapshot) -> set[ServiceKey]:
    """Return the single replicas on healthy replicated volumes.

    Those that share their volumes count only as members of one project's group, which moves as one.
    """
    movable: set[ServiceKey] = set()
    for group in list_groups(snapshot):
        services = group.running_services
        projects = {find_project_group(snapshot, key) for key in services}
        moves_as_one = len(services) == 1 or (len(projects) == 1 and None not in projects)
        if moves_as_one and not (group.unreplicated_data or _has_problem(group)):
            movable.update(key for key, spec in services.items() if spec.mode.replicas == 1)
    return movable


def mark_movable_data(view: PlacementView, services: AbstractSet[ServiceKey]) -> PlacementView:
    """Return a view in which these services are not pinned; the given one stays valid."""
    changed = [
        replace(
            node,
            running_tasks=tuple(
                replace(tasks, can_move_with_data=tasks.service in services)
                for tasks in node.running_tasks
            ),
        )
        for node in (view.nodes if services else ())
        if any(tasks.service in services for tasks in node.running_tasks)
    ]
    return update_placement_view(view, changed) if changed else view


def find_copy_state(context: PlanningContext, move: TaskMove) -> CopyState:
    """Return how far the data of a move is; the replication loop stores a failure as a problem."""
    groups = list_groups(context.snapshot)
    group = next((g for g in groups if move.slot.service_key in g.services), None)
    if group is not None and group.node_id == move.to_node:
        return CopyState.ARRIVED
    if group is None or group.node_id != move.from_node or _has_problem(group):
        return CopyState.FAILED
    is_late = context.now_unix_s - move.since_unix_s >= COPY_TIMEOUT_S
    return CopyState.FAILED if is_late or context.is_down(move.from_node) else CopyState.COPYING


def _has_problem(group: VolumeGroup) -> bool:
    return any(volume.state.problem for volume in group.volumes)


def add_next_moves(
    context: PlanningContext, node_columns: ClusterViewBuilder, run: MovesRun
) -> tuple[MovesRun, bool]:
    """Return a run with the moves that may begin now, and whether others wait for a budget.

    Args:
        node_columns: Keeps the nodes' columns from one call to the next; changed.
    """
    free = min(CONCURRENT_MOVES_MAX - len(run.moves), run.moves_left)
    if free <= 0 or any(move.is_with_data for move in run.moves):
        return run, False
    snapshot = context.snapshot
    view = node_columns.current_view(snapshot_after_moves(snapshot, run.moves), context.observed)
    is_even = run.goal is RebalanceGoal.EVEN
    budget_moves = min(run.moves_left, PLANNED_MOVES_MAX) if is_even else run.moves_left
    allowed = plan_allowed_moves(snapshot, context.observed, view, run.goal, budget_moves, run)
    planned: Sequence[Move] = allowed.plan.moves
    if not is_even:  # one node after the other becomes empty
        sizes = Counter(move.from_node for move in planned)
        planned = sorted(
            planned, key=lambda candidate: (sizes[candidate.from_node], candidate.from_node)
        )
    chosen: list[TaskMove] = []
    budgets: dict[ServiceKey, DisruptionBudget[int]] = {}
    for batch in _batch_by_project(snapshot, planned):
        if len(chosen) + len(batch) > free:
            continue
        for move in batch:
            if move.service not in budgets:  # cached: slow for a large service
                budgets[move.service] = _build_move_budget(context, run.moves, move.service)
        under_way = (*run.moves, *chosen)
        tried = (
            _start_move_within_budget(context, under_way, m, budgets[m.service]) for m in batch
        )
        started = [item for item in tried if item]
        if len(started) < len(batch):
            continue
        with_data = [item for item in started if item.slot.service_key in allowed.with_data]
        if not with_data:
            chosen += started
            for item in started:
                budgets[item.slot.service_key].claim(item.slot.slot)
        elif not under_way:
            # Alone: while its task is stopped, nothing reserves the capacity that it needs. The
            # next plan gathers the rest of its project on the new node.
            chosen.append(replace(with_data[0], is_with_data=True))
            break
    run = replace(run, moves=(*run.moves, *chosen), moves_left=run.moves_left - len(chosen))
    return run, len(chosen) < len(planned)


def _batch_by_project(snapshot: Snapshot, moves: Sequence[Move]) -> list[list[Move]]:
    """Return the moves that must begin together, or the next plan would gather them back."""
    batches: dict[object, list[Move]] = {}
    for index, move in enumerate(moves):
        batches.setdefault(find_project_group(snapshot, move.service) or index, []).append(move)
    return [batch[:CONCURRENT_MOVES_MAX] for batch in batches.values()]


def live_tasks_of_slot(context: PlanningContext, slot: SlotKey) -> list[AssignedTask]:
    """Return the tasks of a slot that are not told to stop."""
    items = context.assigned_tasks.get(slot.service_key, {}).get(slot.slot, ())
    return [item for item in items if not item.task.stop]


def _slots_highest_first(context: PlanningContext, service: ServiceKey) -> list[SlotKey]:
    """Return the slots of a service, the highest first, as plans name them."""
    record = context.snapshot.services.get(service)
    numbers = range(0 if record is None else record.spec.mode.replicas, 0, -1)
    return [SlotKey(service.project, service.service, number) for number in numbers]


def _build_move_budget(
    context: PlanningContext, in_progress: Sequence[TaskMove], key: ServiceKey
) -> DisruptionBudget[int]:
    """Return a service's budget, also counting the stored moves that have not begun."""
    if key not in context.snapshot.services:
        return DisruptionBudget(0)
    budget = build_budget(context, key, Disruption.REBALANCE)
    budget.disrupted.update(move.slot.slot for move in in_progress if move.slot.service_key == key)
    return budget


def can_spare_task(
    context: PlanningContext, in_progress: Sequence[TaskMove], slot: SlotKey
) -> bool:
    """Return whether a service's disruption budget lets one more of its slots move."""
    return _build_move_budget(context, in_progress, slot.service_key).can_spare(slot.slot)


def _start_move_within_budget(
    context: PlanningContext,
    in_progress: Sequence[TaskMove],
    move: Move,
    budget: DisruptionBudget[int],
) -> TaskMove | None:
    """Return the move of one task; None: its service has no budget for it now.

    Nothing goes to a node that others are leaving: their capacity is free only later.
    """
    slots = _slots_highest_first(context, move.service)
    if not slots or any(other.from_node == move.to_node for other in in_progress):
        return None
    target = context.snapshot.assignments.get(move.to_node)
    if target is not None and any(task.stop for task in target.tasks):
        return None
    if not budget.spare_count:
        return None
    for slot in slots:
        if (
            slot.slot not in budget.disrupted
            and (item := live_tasks_of_slot(context, slot)[0]).node_id == move.from_node
        ):
            now_unix_s = context.now_unix_s
            return TaskMove(slot, item.task.task_id, move.from_node, move.to_node, now_unix_s)
    return None


def snapshot_after_moves(snapshot: Snapshot, moves: Sequence[TaskMove] = ()) -> Snapshot:
    """Return the store as it will be when these moves are done and stopping tasks have exited."""
    assignments = dict(snapshot.assignments)
    for node_id, assignment in snapshot.assignments.items():
        remaining = tuple(task for task in assignment.tasks if not task.stop)
        if len(remaining) < len(assignment.tasks):  # an unchanged one keeps its cached columns
            assignments[node_id] = replace(assignment, tasks=remaining)
    for move in moves:
        source = assignments.get(move.from_node)
        tasks = () if source is None else source.tasks
        old = next((task for task in tasks if task.task_id == move.task_id), None)
        if source is None or old is None or move.is_given_up:
            continue
        left = tuple(task for task in tasks if task is not old)
        assignments[move.from_node] = replace(source, tasks=left)
        target = assignments.get(move.to_node) or _empty_assignment(source, move.to_node)
        if all(task.slot != move.slot for task in target.tasks):  # its successor is not there yet
            target = replace(target, tasks=(*target.tasks, old))
        assignments[move.to_node] = target
    return replace(snapshot, assignments=assignments)


def _empty_assignment(like: Assignment, node_id: NodeId) -> Assignment:
    return replace(like, node_id=node_id, tasks=(), specs=())
