"""Computes dry-run plans: what the leader would do with a given snapshot, without committing it.

It runs the same pure functions as the leader's round: reconcile, then place. Plans run one at a
time, in a thread, since a large cluster would block the event loop for too long. A query about one
service plans only its project. A project that cannot be planned is reported; the others are still
planned.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace

from dray.convert.fields import LIST_ITEMS_MAX
from dray.model import NO_EPOCH, ServiceKey, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement import UnplacedSlots
from dray.scheduler.planning.reasons import Awaited, DependencyWait
from dray.scheduler.planning.rebalance import (
    plan_allowed_moves,
    snapshot_after_moves,
)
from dray.scheduler.planning.reconcile import (
    Action,
    ActionReason,
    CreateTask,
    MoveTask,
    Plan,
    PlanScope,
    StatusNote,
    StopTask,
    TaskIndex,
)
from dray.scheduler.planning.replication.drains import list_drain_moves
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.trial_placement import (
    TrialPlacement,
)
from dray.scheduler.planning.round.fault_isolation import plan_with_fault_isolation
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder, build_task_groups
from dray.scheduler.planning.round.plan import RoundPlan, plan_round, with_leaving_tasks
from dray.scheduler.planning.round.transactions import WriteBatch, step_batches
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.refusals import node_refusals
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    NodeRefusal,
    PendingExplanation,
    PlannedAction,
    PlannedActionKind,
    PlanRebalanceResponse,
    RebalanceGoal,
    RefusalCount,
)


@dataclass(frozen=True, slots=True)
class PlanPreview:
    """The leader's planned actions, the slots that do not fit, and warnings for the user."""

    actions: tuple[PlannedAction, ...] = ()
    unplaced: tuple[PendingExplanation, ...] = ()
    warnings: tuple[str, ...] = ()


_NO_LEADER_PREVIEW = PlanPreview(
    warnings=("there is no leader to plan with, so its actions are not known",)
)


class DryRunPlanner:
    """Computes plans that are not committed."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Take time and ids from the environment."""
        self._environment = environment
        self._node_columns = ClusterViewBuilder(environment.placement_rules)
        self._lock = asyncio.Lock()

    async def preview_plan(
        self,
        memory: LeaderState | None,
        after: Snapshot,
        only: ServiceKey | None = None,
        *,
        project: str = "",
    ) -> PlanPreview:
        """Return the leader's next plan if the store were as `after`.

        Args:
            memory: What the leader knows; None: there is no leader.
            after: The store as it would be.
            only: Leave out what is about other services.
            project: Leave out what is about other projects, except for their displaced tasks.
        """
        if memory is None:
            return _NO_LEADER_PREVIEW
        async with self._lock:
            return await asyncio.to_thread(self._compute_plan, memory, after, only, project)

    async def preview_rebalance(
        self, memory: LeaderState, snapshot: Snapshot, goal: RebalanceGoal, moves_max: int
    ) -> PlanRebalanceResponse:
        """Return the few moves that would do most for a goal; nothing is changed."""
        async with self._lock:
            return await asyncio.to_thread(self._compute_moves, memory, snapshot, goal, moves_max)

    def _compute_moves(
        self, memory: LeaderState, snapshot: Snapshot, goal: RebalanceGoal, moves_max: int
    ) -> PlanRebalanceResponse:
        snapshot = snapshot_after_moves(snapshot)
        view = self._node_columns.current_view(snapshot, memory.observed)
        plan, with_data = plan_allowed_moves(snapshot, memory.observed, view, goal, moves_max)
        names = {node_id: record.name for node_id, record in snapshot.nodes.items()}
        slots_by_node = _slots_by_node(snapshot)
        reason = "empties a node" if goal is RebalanceGoal.COMPACT else "balances the nodes"
        actions = tuple(
            PlannedAction(
                PlannedActionKind.MOVE,
                slots_by_node[move.from_node, move.service].pop(),
                names.get(move.from_node, ""),
                names.get(move.to_node, ""),
                ("joins its project" if move.is_gathering else reason)
                + ("; pauses it to move its volumes" if move.service in with_data else ""),
            )
            for move in plan.moves
        )
        freed = sorted(names.get(node_id, "") for node_id in plan.emptied_nodes)
        return PlanRebalanceResponse(moves=actions, freed_nodes=tuple(freed))

    def _compute_plan(
        self, memory: LeaderState, after: Snapshot, only: ServiceKey | None, project: str
    ) -> PlanPreview:
        observed, task_index = memory.observed, _task_index_for(memory, after)
        services = after.services.keys() | set(task_index)
        if only is not None:
            services = {key for key in services if key.project == only.project}
        now_unix_s = self._environment.clock.unix_s()

        def part(stored: Snapshot, scope: PlanScope) -> tuple[RoundPlan, list[WriteBatch]]:
            planned = plan_round(
                stored,
                observed,
                self._node_columns,
                epoch=NO_EPOCH,
                now_unix_s=now_unix_s,
                ids=self._environment.ids,
                scope=scope,
            )
            is_whole = scope.services == frozenset(services)
            return planned, [] if is_whole else list(step_batches(stored, planned.steps, NO_EPOCH))

        planned, _ = plan_with_fault_isolation(
            part, after, PlanScope(task_index, frozenset(services))
        )
        plan = _restrict_to_project(planned.plan, after, project) if project else planned.plan
        unplaced = [
            group for group in planned.placement.unplaced if project in ("", group.slots[0].project)
        ]
        nodes: dict[SlotKey, tuple[NodeRefusal, ...]] = {}
        if only is not None and any(
            group_refusal.slots[0].service_key == only for group_refusal in unplaced
        ):
            wanted = [
                action
                for action in planned.plan.actions
                if isinstance(action, CreateTask | MoveTask) and action.slot.service_key == only
            ]
            view = self._node_columns.current_view(after, observed)
            groups = with_leaving_tasks(build_task_groups(after, wanted), planned.plan, task_index)
            for group in groups:
                nodes |= dict.fromkeys(group.slots, node_refusals(view, group))
        trials = TrialPlacement(self._environment.placement_rules)
        drain_moves = (
            move
            for move in list_drain_moves(ReplicationView(after, observed, now_unix_s, trials))
            if project in ("", move.slot.project) and only in (None, move.slot.service_key)
        )
        return PlanPreview(
            (*_planned_actions(after, plan, planned, only), *drain_moves),
            tuple(
                _explain_unplaced(group_refusal, nodes.get(group_refusal.slots[0], ()))
                for group_refusal in unplaced
                if only is None or group_refusal.slots[0].service_key == only
            ),
            _plan_warnings(plan, only),
        )


def _restrict_to_project(plan: Plan, after: Snapshot, project: str) -> Plan:
    """Return the part of a plan that a change of one project accounts for."""
    return replace(
        plan,
        actions=tuple(
            action
            for action in plan.actions
            if action.slot.project == project or action.reason is ActionReason.DISPLACED
        ),
        notes=tuple(
            note
            for note in plan.notes
            if note.subject.partition("/")[0] == project
            and not _restates_dependency(note, after, project)
        ),
        failures=tuple(failure for failure in plan.failures if failure.project == project),
    )


def _restates_dependency(note: StatusNote, after: Snapshot, project: str) -> bool:
    """Return whether a service only waits its turn, as its `depends_on` says."""
    wait = note.reason
    if not isinstance(wait, DependencyWait):
        return False
    record = after.services.get(ServiceKey(project, wait.service))
    is_stuck = wait.awaited in (Awaited.HEALTH_WITHOUT_CHECK, Awaited.FAILED_UPDATE)
    return record is not None and not record.spec.is_stopped and not is_stuck


def _task_index_for(memory: LeaderState, after: Snapshot) -> TaskIndex:
    """Return the tasks of a snapshot; the leader's plans have indexed nearly all of them."""
    index = memory.tasks.copy() if memory.tasks else TaskIndex()
    index.update(after)
    return index


def _slots_by_node(snapshot: Snapshot) -> dict[tuple[NodeId, ServiceKey], list[SlotKey]]:
    """Return the slots of each service on each node, the highest first."""
    by_node: dict[tuple[NodeId, ServiceKey], list[SlotKey]] = {}
    for node_id, assignment in snapshot.assignments.items():
        for task in assignment.tasks:
            if not task.stop:
                by_node.setdefault((node_id, task.slot.service_key), []).append(task.slot)
    for slots in by_node.values():
        slots.sort(reverse=True)
    return by_node


def _planned_actions(
    snapshot: Snapshot, plan: Plan, round_plan: RoundPlan, only: ServiceKey | None
) -> tuple[PlannedAction, ...]:
    names = {node_id: record.name for node_id, record in snapshot.nodes.items()}
    targets = {
        action.slot: round_plan.target_by_slot[action.slot]
        for action in plan.actions
        if action.reason is ActionReason.NODE_DRAINED and action.slot in round_plan.target_by_slot
    }
    targets |= {placed.slot: placed.node_id for placed in round_plan.placement.placed}
    target_nodes = {slot: names.get(node_id, "") for slot, node_id in targets.items()}
    return tuple(
        planned
        for action in plan.actions
        if only is None or action.slot.service_key == only
        if (planned := _planned_action(action, names, target_nodes)) is not None
    )


def _planned_action(
    action: Action, names: dict[NodeId, str], target_nodes: dict[SlotKey, str]
) -> PlannedAction | None:
    """Return the API's view of an action; None for one that only cleans up."""
    reason = action.reason.value
    match action:
        case CreateTask(slot):
            to_node = target_nodes.get(slot, "")
            return PlannedAction(PlannedActionKind.CREATE, slot, "", to_node, reason)
        case StopTask(slot):
            node = names.get(action.node_id, "")
            return PlannedAction(PlannedActionKind.STOP, slot, node, "", reason)
        case MoveTask(slot):
            node = names.get(action.old_node_id, "")
            to_node = target_nodes.get(slot, "")
            return PlannedAction(PlannedActionKind.MOVE, slot, node, to_node, reason)
        case _:
            return None


def _explain_unplaced(
    unplaced: UnplacedSlots, nodes: tuple[NodeRefusal, ...]
) -> PendingExplanation:
    summary, _, change = unplaced.explanation.partition(". ")
    refusals = tuple(
        RefusalCount(
            count.reason.value,
            count.nodes,
            f"{count.nodes} {'node' if count.nodes == 1 else 'nodes'}: {count.reason.value}",
        )
        for count in unplaced.refusals
    )
    return truncate_slots(PendingExplanation(unplaced.slots, summary, refusals, nodes, change))


def truncate_slots(pending: PendingExplanation) -> PendingExplanation:
    """Truncate an explanation's slots to the message limit, and note how many are omitted."""
    more = len(pending.slots) - LIST_ITEMS_MAX
    if more <= 0:
        return pending
    summary = f"{pending.summary} ({more} further replicas are not listed)"
    return replace(pending, slots=pending.slots[:LIST_ITEMS_MAX], summary=summary)


def _plan_warnings(plan: Plan, only: ServiceKey | None) -> tuple[str, ...]:
    subject = f"{only.project}/{only.service}" if only else ""
    failed = (
        (
            f"project {failure.project} keeps running unchanged: planning it fails "
            f"({failure.error!r:.200})"
        )
        for failure in plan.failures
    )
    notes = (
        f"{note.subject}: {note.message}"
        for note in plan.notes
        if not subject or note.subject == subject or note.subject.startswith(f"{subject}.")
    )
    return (*failed, *notes)
