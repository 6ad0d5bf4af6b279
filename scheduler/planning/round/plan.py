"""Plans a round: reconciles, places new tasks, and returns the steps to write, without acting.

A task that rebalancing moves is already running. If its replacement does not fit, it simply stays:
it is not reported as pending, and no lower-priority task is evicted for it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from dray.model import Epoch, ServiceKey, SlotKey
from dray.names import IdFactory, NodeId, TaskId
from dray.scheduler.planning.placement import (
    PlacementResult,
    PlacementView,
    TaskGroup,
    place,
    update_placement_view,
)
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import (
    Action,
    ActionReason,
    CreateTask,
    ForgetTask,
    MoveTask,
    ObservedState,
    Plan,
    PlanScope,
    StatusNote,
    reconcile,
    service_display_name,
)
from dray.scheduler.planning.reconcile.actions import UPDATE_REASONS
from dray.scheduler.planning.reconcile.budget import find_eviction_allowance
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask, TaskIndex
from dray.scheduler.planning.reconcile.node_checks import ImageCheck, NodeNeed
from dray.scheduler.planning.round.anonymous_volumes import (
    anonymous_volume_nodes,
    place_near_anonymous_volumes,
)
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder, build_task_groups
from dray.scheduler.planning.round.project_ties import ProjectTies
from dray.scheduler.planning.round.steps import AssignmentStep, build_steps, is_restart, needs_node
from dray.scheduler.planning.round.stop_first import fall_back_to_stop_first
from dray.scheduler.planning.round.stop_gate import GateDecision, StopGate
from dray.scheduler.store.core.snapshot import Snapshot

ROUND_STEPS_MAX: Final = 20_000  # in one round; a project with more is due again at once


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """The plan of a round.

    Attributes:
        snapshot: The store that it was made from.
        observed: The reports that it was made from.
        plan: The result of reconciling.
        placement: The nodes of new tasks, and why some have none.
        steps: The changes to write.
        pending_slots: Slots that need a node and got none in this round.
        deferred_projects: Projects with steps that are left to the next round.
        wait_by_slot: What the stop gate makes slots wait for, other than a node.
        node_needs: What the round needs nodes to confirm.
        target_by_slot: The likely nodes of the successors of tasks that stop first.
    """

    snapshot: Snapshot
    observed: ObservedState
    plan: Plan
    placement: PlacementResult
    steps: tuple[AssignmentStep, ...]
    pending_slots: tuple[SlotKey, ...] = ()
    deferred_projects: frozenset[str] = frozenset()
    wait_by_slot: Mapping[SlotKey, Reason] = field(default_factory=dict)
    node_needs: frozenset[NodeNeed] = frozenset()
    target_by_slot: Mapping[SlotKey, NodeId] = field(default_factory=dict)

    @property
    def unplaced_count(self) -> int:
        """Number of slots that could not be placed."""
        return sum(len(group.slots) for group in self.placement.unplaced)


def plan_round(
    snapshot: Snapshot,
    observed: ObservedState,
    node_columns: ClusterViewBuilder,
    *,
    epoch: Epoch,
    now_unix_s: float,
    ids: IdFactory,
    scope: PlanScope | None = None,
    steps_max: int = ROUND_STEPS_MAX,
) -> RoundPlan:
    """Return the plan of a round. Only `node_columns` is changed.

    Args:
        node_columns: The columns of the last round.
        scope: The part of the cluster to plan; None: everything.
        steps_max: Limit of the steps in a round, unless gangs need more.
    """
    scope = scope or PlanScope(TaskIndex(snapshot))
    plan, held = reconcile(snapshot, observed, now_unix_s, ids, scope), scope.assigned_tasks
    wanted = [
        action
        for action in plan.actions
        if isinstance(action, CreateTask | MoveTask) and needs_node(snapshot, observed, action)
        if not is_restart(action)
    ]
    context = PlanningContext(snapshot, observed, now_unix_s, ids, held)
    context.wake_at_unix_s = plan.wake_at_unix_s
    placement = PlacementResult()
    if wanted:
        view, ties = _build_view(context, node_columns, plan), ProjectTies(context, wanted)

        def place_all(
            begins: Sequence[CreateTask | MoveTask],
        ) -> tuple[list[TaskGroup], PlacementResult]:
            groups = with_leaving_tasks(build_task_groups(snapshot, begins, ties), plan, held)
            groups = _with_vacated_nodes(groups, plan, observed)
            placed = place(view, groups, partial(find_eviction_allowance, context))
            return groups, drop_unplaced_rebalancing_moves(placed, begins)

        homes = anonymous_volume_nodes(snapshot, observed, plan)
        groups, placement = place_near_anonymous_volumes(wanted, homes, plan, place_all)
        plan, placement = fall_back_to_stop_first(
            snapshot, node_columns, view, plan, groups, placement, scope
        )
    gate = StopGate(context, node_columns).decide(plan.actions, placement.evictions)
    plan = _apply_gate(context, plan, gate)
    placement = replace(placement, unplaced=(*placement.unplaced, *gate.unplaced))
    steps = build_steps(snapshot, observed, gate, placement, epoch=epoch, now_unix_s=now_unix_s)
    steps, left = _limit_steps(snapshot, steps, steps_max)
    begun = {s.action.slot for s in steps if isinstance(s.action, CreateTask | MoveTask)}
    waiting = tuple(action.slot for action in wanted if action.slot not in begun)
    waiting += tuple(slot for group in gate.unplaced for slot in group.slots)
    needs = plan.node_needs | gate.node_needs
    return RoundPlan(
        snapshot,
        observed,
        plan,
        placement,
        tuple(steps),
        waiting,
        left,
        gate.wait_by_slot,
        needs,
        gate.target_by_slot,
    )


def _apply_gate(context: PlanningContext, plan: Plan, gate: GateDecision) -> Plan:
    """Return the plan with the actions that the stop gate allows, and with its waits."""
    waits = {(slot.service_key, wait): None for slot, wait in gate.wait_by_slot.items()}
    notes = (StatusNote(service_display_name(key), wait) for key, wait in waits)
    return replace(
        plan,
        actions=gate.actions,
        notes=(*plan.notes, *notes),
        wake_at_unix_s=context.wake_at_unix_s,
        projects_with_wakeup=plan.projects_with_wakeup | context.projects_with_wakeup,
    )


def _build_view(context: PlanningContext, columns: ClusterViewBuilder, plan: Plan) -> PlacementView:
    """Return the nodes without the exited tasks of single replicas that this plan updates.

    Their host ports and reservations would otherwise drive their successors to other nodes.
    """
    snapshot, view = context.snapshot, columns.current_view(context.snapshot, context.observed)
    forgotten = {action.slot: action for action in plan.actions if isinstance(action, ForgetTask)}
    exited: defaultdict[NodeId, set[TaskId]] = defaultdict(set)
    for action in plan.actions if forgotten else ():
        is_update = isinstance(action, CreateTask) and action.reason in UPDATE_REASONS
        old = forgotten.get(action.slot) if is_update else None
        if old and snapshot.services[old.slot.service_key].spec.mode.replicas == 1:
            exited[old.node_id].add(old.task_id)
    nodes = [columns.node_without_tasks(snapshot, *item) for item in exited.items()]
    return update_placement_view(view, [node for node in nodes if node]) if nodes else view


def with_leaving_tasks(
    groups: Sequence[TaskGroup],
    plan: Plan,
    held: Mapping[ServiceKey, Mapping[int, list[AssignedTask]]],
) -> list[TaskGroup]:
    """Return the groups with the nodes that tasks of their services leave.

    Those leave that this plan replaces or forgets, and those that were told to stop earlier.
    """
    gone: dict[tuple[NodeId, TaskId], ServiceKey] = {}
    for action in plan.actions:
        if isinstance(action, ForgetTask):
            gone[action.node_id, action.task_id] = action.slot.service_key
        elif isinstance(action, MoveTask):
            gone[action.old_node_id, action.old_task_id] = action.slot.service_key
    for service in dict.fromkeys(group.service for group in groups):
        slots = held.get(service, {}).values()
        stopping = [item for items in slots for item in items if item.task.stop]
        gone.update({(item.node_id, item.task.task_id): service for item in stopping})
    leaving: defaultdict[ServiceKey, list[NodeId]] = defaultdict(list)
    for (node_id, _), service in gone.items():
        leaving[service].append(node_id)
    return [
        replace(group, leaving_task_nodes=tuple(leaving[group.service]))
        if group.service in leaving
        else group
        for group in groups
    ]


def _with_vacated_nodes(
    groups: list[TaskGroup], plan: Plan, observed: ObservedState
) -> list[TaskGroup]:
    """Return the groups with the nodes that the stop gate has expected their tasks on."""
    vacated = {a.slot: a.node_id for a in plan.actions if isinstance(a, ForgetTask)}
    if not vacated:
        return groups
    prepared: defaultdict[ServiceKey, set[NodeId]] = defaultdict(set)
    for need, check in (observed.node_checks or {}).items():
        if isinstance(check, ImageCheck) and not check.failure:
            prepared[need.service].add(need.node_id)
    result = []
    for group in groups:
        nodes = tuple(vacated[slot] for slot in group.slots if slot in vacated)
        others = tuple(sorted(prepared[group.service].difference(nodes)))
        result.append(replace(group, stopped_on=nodes, prepared_nodes=others) if nodes else group)
    return result


def _limit_steps(
    snapshot: Snapshot, steps: list[AssignmentStep], count: int
) -> tuple[list[AssignmentStep], frozenset[str]]:
    """Return the first steps and those of all gangs, and the projects of the others."""
    if len(steps) <= count:
        return steps, frozenset()
    gangs = {name for name, project in snapshot.projects.items() if project.spec.gang}
    rest = [step for step in steps[count:] if step.action.slot.project in gangs]
    left = frozenset(step.action.slot.project for step in steps[count:]) - gangs
    return [*steps[:count], *rest], left


def drop_unplaced_rebalancing_moves(
    placement: PlacementResult, actions: Iterable[Action]
) -> PlacementResult:
    """Return the placement without the unplaced slots and evictions of rebalancing moves.

    Args:
        actions: The actions that it was made for.
    """
    moving = {action.slot for action in actions if action.reason is ActionReason.REBALANCED}
    if not moving or not placement.unplaced:
        return placement
    unplaced = []
    for group in placement.unplaced:
        slots = tuple(slot for slot in group.slots if slot not in moving)
        if slots:
            unplaced.append(replace(group, slots=slots))
    evictions = tuple(eviction for eviction in placement.evictions if eviction.slot not in moving)
    return replace(placement, unplaced=tuple(unplaced), evictions=evictions)
