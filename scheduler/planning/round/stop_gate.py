"""Decides which of a round's stops happen now. Every stop passes here, whatever asked for it.

A task that stops before its successor starts leaves a gap. It keeps running until

1. its service (`unavailable_max`) or its set (`set_budget`) can spare it, counting replicas that
   are down for any reason;
2. a node can take its successor; and
3. that node has the successor's image and local directories, and no other program holds its ports.

A task that is known not to serve skips the first; the others delay no repair, since its successor
could not start sooner, and it may still work or recover. A displaced task waits only for the third,
or a budget would outrank a priority. One whose volume moves skips the second: that operation has
checked it.

A proxy also keeps running until visitors have left its node (`withdrawals`).

For an eviction, placement names the node, the service and the number of tasks, within budgets where
it can. Tasks that do not serve are chosen first, then the highest slots. They are stopped normally,
with their grace period. A later round gives the freed capacity to the preempting slot, because
placement handles higher priorities first; the evicted slots wait for capacity elsewhere. No task is
evicted before its node has confirmed that the container holds no database.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, assert_never

from dray.model import (
    JOB_KINDS,
    AffinityTarget,
    AttemptState,
    ServiceKey,
    ServiceRevision,
    ServiceSpec,
    SlotKey,
    TaskAssignment,
    UpdateOrder,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement import Eviction, UnplacedSlots, place, update_placement_view
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import (
    Action,
    ActionReason,
    AssignedTask,
    CreateTask,
    MoveTask,
    ObservedState,
    StopTask,
)
from dray.scheduler.planning.reconcile.budget import (
    Disruption,
    DisruptionBudget,
    build_budget,
    find_eviction_allowance,
)
from dray.scheduler.planning.reconcile.data.layer_databases import confirm_no_database
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet, find_set, list_member_pins
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.node_checks import (
    ImageCheck,
    ImageNeed,
    ImageProgress,
    NodeNeed,
    list_start_needs,
)
from dray.scheduler.planning.rollout import target_revision
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder, build_task_groups
from dray.scheduler.planning.round.project_ties import ProjectTies
from dray.scheduler.planning.round.set_budget import SetBudget
from dray.scheduler.planning.round.withdrawals import list_visited_nodes, receives_visitors
from dray.scheduler.store.core.snapshot import Snapshot

_NAMED_SLOTS_MAX: Final = 3


class StopKind(enum.Enum):
    """Whether a stop can wait, and why not."""

    REPLACEMENT = "voluntary: waits for the budget, a node and the image"
    PREEMPTION = "voluntary: waits for the image"
    VOLUME_MOVE = "voluntary: waits for the budget and the image"
    RESTART = "voluntary: waits for the budget"
    REQUESTED = "a user has asked for the stop itself"
    REPAIR = "the task does not serve, or another one serves in its place"
    PROTECTION = "the task would write to data that must not change"


def classify_stop(reason: ActionReason) -> StopKind:
    """Return how the gate treats a reason; a new one does not type-check until it is listed."""
    match reason:
        case (
            ActionReason.NEW_REVISION
            | ActionReason.ROLLED_BACK
            | ActionReason.NODE_DRAINED
            | ActionReason.NODE_ISOLATED
            | ActionReason.NODE_UNSUITABLE
            | ActionReason.REBALANCED
            | ActionReason.CANARY_STARTED
        ):
            return StopKind.REPLACEMENT
        case ActionReason.DISPLACED:
            return StopKind.PREEMPTION
        case ActionReason.MEMBER_VOLUME_MOVED:
            return StopKind.VOLUME_MOVE
        case ActionReason.RESTARTED:
            return StopKind.RESTART
        case ActionReason.SCALED_DOWN | ActionReason.SERVICE_REMOVED | ActionReason.NODE_REMOVED:
            return StopKind.REQUESTED
        case ActionReason.STALE_DATA | ActionReason.VOLUME_HELD:
            return StopKind.PROTECTION
        case (
            ActionReason.NEW_SLOT
            | ActionReason.NODE_DOWN
            | ActionReason.NODE_UNREACHABLE
            | ActionReason.ENGINE_UNAVAILABLE
            | ActionReason.DISK_FULL
            | ActionReason.DUPLICATE
            | ActionReason.NOT_NEEDED
            | ActionReason.JOB_DONE
            | ActionReason.ENDED
            | ActionReason.MOVE_FAILED
        ):
            return StopKind.REPAIR
        case _:
            assert_never(reason)


@dataclass(slots=True)
class GateDecision:
    """What happens now, and what waits.

    Attributes:
        actions: The plan's actions that may be carried out.
        evictions: The stops of displaced tasks that may be carried out.
        target_by_slot: The likely nodes of the successors of tasks that stop first.
        unplaced: The slots whose successors would have no node.
        wait_by_slot: What other slots wait for.
        node_needs: The images and roles that they wait for.
    """

    actions: tuple[Action, ...] = ()
    evictions: tuple[StopTask, ...] = ()
    unplaced: tuple[UnplacedSlots, ...] = ()
    wait_by_slot: dict[SlotKey, Reason] = field(default_factory=dict)
    node_needs: set[NodeNeed] = field(default_factory=set)
    target_by_slot: dict[SlotKey, NodeId] = field(default_factory=dict)


class StopGate:
    """The gate of one round."""

    def __init__(self, context: PlanningContext, node_columns: ClusterViewBuilder) -> None:
        """Store what the round is planned from; wake-up times are requested from `context`."""
        self._context = context
        self._snapshot = context.snapshot
        self._observed = context.observed
        self._node_columns = node_columns
        self._assigned = context.assigned_tasks
        self._decision = GateDecision()
        self._budgets: dict[ServiceKey, DisruptionBudget[int]] = {}

    def decide(self, actions: Sequence[Action], evictions: Sequence[Eviction]) -> GateDecision:
        """Return the actions and evictions that pass, and why the others wait."""
        gaps = [move for move in map(_find_gap, actions) if move and not self._is_job(move)]
        volume_moves = _select_stops(actions, StopKind.VOLUME_MOVE)
        # Volume moves come first: their operations time out, and an update does not.
        stops = volume_moves | {move.old_task_id: move.slot for move in gaps}
        stops |= _select_stops(actions, StopKind.RESTART)
        held = {task_id for task_id, slot in stops.items() if not self._claim_budget(slot, task_id)}
        held |= self._hold_for_successors(gaps, held)
        held |= {
            task_id for task_id, slot in volume_moves.items() if self._lacks_image_at_target(slot)
        }
        if held_members := self._hold_members(stops, held):
            held |= held_members
            held |= self._hold_for_successors(gaps, held)  # those members free no capacity
        if held_proxies := self._hold_for_visitors(actions, held):
            held |= held_proxies
            held |= self._hold_for_successors(gaps, held)
        self._decision.actions = tuple(
            action
            for action in actions
            if (action.old_task_id if isinstance(action, MoveTask) else action.task_id) not in held
        )
        if evictions:
            starts = {a.slot: a for a in actions if isinstance(a, CreateTask | MoveTask)}
            ready = [
                e
                for e in evictions
                if self._has_image(e.slot, starts[e.slot].service_revision, e.node_id)
            ]
            self._decision.evictions = self._confirm_evictions(ready)
        self._decision.node_needs |= self._context.node_needs
        return self._decision

    def _confirm_evictions(self, evictions: Sequence[Eviction]) -> tuple[StopTask, ...]:
        """Return the stops on those nodes where no victim can have a database in its container."""
        stops = eviction_stops(self._snapshot, self._observed, evictions)
        preemptors = {eviction.node_id: eviction.slot for eviction in evictions}
        held: set[NodeId] = set()
        for stop in stops:
            tasks, slot = self._snapshot.assignments[stop.node_id].tasks, preemptors[stop.node_id]
            task = next(task for task in tasks if task.task_id == stop.task_id)
            if wait := confirm_no_database(self._context, stop.node_id, task, slot.service_key):
                held.add(stop.node_id)
                # A victim's database is not the preemptor's concern. Its report changes the choice.
                if isinstance(wait, reasons.LayerUnknown):
                    self._decision.wait_by_slot[slot] = wait
        return tuple(stop for stop in stops if stop.node_id not in held)

    def _hold_for_successors(self, gaps: Iterable[MoveTask], held: set[TaskId]) -> set[TaskId]:
        """Return the further tasks whose successors lack a node, an image or a port."""
        moves = [move for move in gaps if move.old_task_id not in held]
        targets = self._decision.target_by_slot = self._place_successors(moves)
        return {
            move.old_task_id
            for move in moves
            if move.slot not in targets or not self._can_start(move, targets[move.slot])
        }

    def _hold_for_visitors(self, actions: Sequence[Action], held: set[TaskId]) -> set[TaskId]:
        """Return the further tasks that wait for the withdrawal of their nodes."""
        is_preview = self._observed.node_checks is None
        if is_preview or self._snapshot.entry_decision is None:
            return set()
        replaceable = list_visited_nodes(self._snapshot)
        visited = list_visited_nodes(self._snapshot, includes_last=True)
        kept: set[TaskId] = set()
        for action in actions:
            if gap := _find_gap(action):
                task_id, node_id = gap.old_task_id, gap.old_node_id
            elif isinstance(action, StopTask) and (
                action.reason is ActionReason.DUPLICATE
                or classify_stop(action.reason) in (StopKind.REPLACEMENT, StopKind.RESTART)
            ):
                task_id, node_id = action.task_id, action.node_id
            else:
                continue
            # The node of a serving successor is about to qualify, so even the last node waits.
            nodes = visited if self._has_successor(action.slot, node_id) else replaceable
            is_due = node_id in nodes and task_id not in held
            if is_due and receives_visitors(self._context, action.slot, task_id):
                kept.add(task_id)
                name = self._context.node_name(node_id)
                self._decision.wait_by_slot[action.slot] = reasons.VisitorsLeaving(name)
        return kept

    def _has_successor(self, slot: SlotKey, node_id: NodeId) -> bool:
        """Return whether a proxy's slot has a serving task on another node."""
        return any(
            item.node_id != node_id
            and self._context.is_task_serving(item)
            and receives_visitors(self._context, slot, item.task.task_id)
            for item in self._assigned.get(slot.service_key, {}).get(slot.slot, ())
        )

    def _lacks_image_at_target(self, slot: SlotKey) -> bool:
        """Return whether a plain volume moves to a node that has not confirmed a task's image."""
        key = slot.service_key
        revision = target_revision(self._snapshot.services[key], self._snapshot.rollouts.get(key))
        return any(
            not self._has_image(slot, revision, operation.node_id)
            for pin in list_member_pins(self._snapshot, slot)
            if (operation := pin.running_operation)
            and operation.kind == "transfer"
            and operation.node_id
        )

    def _hold_members(self, stops: Mapping[TaskId, SlotKey], held: set[TaskId]) -> set[TaskId]:
        """Return the further tasks that their sets cannot spare."""
        by_set: defaultdict[MemberSet, list[AssignedTask]] = defaultdict(list)
        for task_id, slot in stops.items():
            if member_set := find_set(self._snapshot, slot.service_key):
                tasks = self._assigned[slot.service_key][slot.slot]
                by_set[member_set] += [item for item in tasks if item.task.task_id == task_id]
        kept: set[TaskId] = set()
        for member_set, tasks in by_set.items():
            self._context.current_project = member_set.project
            ready = [item for item in tasks if item.task.task_id not in held]
            budget = SetBudget(self._context, member_set)
            waits = budget.admit(ready, are_others_due=len(ready) < len(tasks))
            self._decision.wait_by_slot |= waits
            kept |= {item.task.task_id for item in ready if item.task.slot in waits}
        return kept

    def _is_job(self, move: MoveTask) -> bool:
        return self._snapshot.services[move.slot.service_key].spec.mode.kind in JOB_KINDS

    def _claim_budget(self, slot: SlotKey, task_id: TaskId) -> bool:
        """Return whether a service can spare a slot, and if so count the slot as down."""
        key = slot.service_key
        if key not in self._budgets:
            self._budgets[key] = (
                DisruptionBudget(None)  # the budget is that of the whole set
                if find_set(self._snapshot, key)
                else build_budget(self._context, key, Disruption.STOP)
            )
        budget = self._budgets[key]
        if self._observed.is_task_broken(task_id) or budget.claim(slot.slot):
            return True
        others = sorted(budget.disrupted - {slot.slot})[:_NAMED_SLOTS_MAX]
        self._decision.wait_by_slot[slot] = reasons.ReplicasDown(key.service, tuple(others))
        return False

    def _place_successors(self, moves: Sequence[MoveTask]) -> dict[SlotKey, NodeId]:
        """Return the nodes that successors would get once all these old tasks have exited."""
        snapshot, columns = self._snapshot, self._node_columns
        targets = {move.slot: move.pinned_to or move.old_node_id for move in moves}
        groups = [
            replace(group, gang_name="", colocation_group=None)
            for group in build_task_groups(snapshot, moves, ProjectTies(self._context, moves))
            if not _requires_colocation(group.spec)
        ]
        if not groups:
            return targets
        view = columns.current_view(snapshot, self._observed)
        nodes = [columns.node_without_tasks(snapshot, *item) for item in _group_by_node(moves)]
        view = update_placement_view(view, [node for node in nodes if node])
        trial = place(view, groups, partial(find_eviction_allowance, self._context))
        targets |= {placed.slot: placed.node_id for placed in trial.placed}
        targets |= {eviction.slot: eviction.node_id for eviction in trial.evictions}
        evicting = {eviction.slot.service_key for eviction in trial.evictions}
        self._decision.unplaced += tuple(
            group for group in trial.unplaced if group.slots[0].service_key not in evicting
        )
        unplaced = {slot for group in self._decision.unplaced for slot in group.slots}
        return {slot: node_id for slot, node_id in targets.items() if slot not in unplaced}

    def _can_start(self, move: MoveTask, node_id: NodeId) -> bool:
        """Return whether a successor's node has all that it needs to start."""
        key, find = move.slot.service_key, self._snapshot.service_revision
        tasks = self._assigned[key][move.slot.slot]
        old = next(item.task for item in tasks if item.task.task_id == move.old_task_id)
        before, after = find(key, old.service_revision), find(key, move.service_revision)
        is_same = before and after and list_start_needs(before) == list_start_needs(after)
        return (bool(is_same) and node_id == move.old_node_id) or self._has_image(
            move.slot, move.service_revision, node_id
        )

    def _has_image(self, slot: SlotKey, revision: ServiceRevision, node_id: NodeId) -> bool:
        """Return whether a node has confirmed an image; if not, request it."""
        if self._observed.node_checks is None:
            return True
        need = ImageNeed(slot.service_key, revision, node_id)
        check = self._observed.node_checks.get(need)
        assert check is None or isinstance(check, ImageCheck | ImageProgress), need
        if isinstance(check, ImageCheck) and not check.failure:
            return True
        self._decision.node_needs.add(need)
        node = self._snapshot.nodes.get(node_id)
        self._decision.wait_by_slot[slot] = reasons.ImagePending(
            node.name if node else node_id,
            check.failure if isinstance(check, ImageCheck) else "",
            check.text if isinstance(check, ImageProgress) else "",
        )
        return False


def _select_stops(actions: Iterable[Action], kind: StopKind) -> dict[TaskId, SlotKey]:
    return {
        action.task_id: action.slot
        for action in actions
        if isinstance(action, StopTask) and classify_stop(action.reason) is kind
    }


def _find_gap(action: Action) -> MoveTask | None:
    """Return the voluntary replacement for which an action stops a task first, or None."""
    move = action.next_move if isinstance(action, StopTask) else action
    if not isinstance(move, MoveTask) or move.order is not UpdateOrder.STOP_FIRST:
        return None
    return move if classify_stop(move.reason) is StopKind.REPLACEMENT else None


def _group_by_node(moves: Iterable[MoveTask]) -> Iterable[tuple[NodeId, set[TaskId]]]:
    leaving: defaultdict[NodeId, set[TaskId]] = defaultdict(set)
    for move in moves:
        leaving[move.old_node_id].add(move.old_task_id)
    return leaving.items()


def _requires_colocation(spec: ServiceSpec) -> bool:
    """Return whether a service must run beside others, which the trial may have taken away."""
    return bool(spec.task.lenders) or any(
        rule.target is AffinityTarget.SERVICE and rule.required and not rule.anti
        for rule in spec.dray.affinities
    )


def eviction_stops(
    snapshot: Snapshot, observed: ObservedState, evictions: Iterable[Eviction]
) -> list[StopTask]:
    """Return the actions that stop displaced tasks."""
    counts: dict[tuple[NodeId, ServiceKey], int] = defaultdict(int)
    for eviction in evictions:
        counts[eviction.node_id, eviction.service] += eviction.count
    stops: list[StopTask] = []
    for (node_id, service), count in counts.items():
        assignment = snapshot.assignments.get(node_id)
        tasks = [] if assignment is None else assignment.tasks
        victims = [task for task in tasks if task.slot.service_key == service and not task.stop]
        victims.sort(
            key=lambda task: (
                _is_running(observed, task),
                observed.is_task_serving(node_id, task.task_id),
                -task.slot.slot,
            )
        )
        stops += [
            StopTask(task.slot, task.task_id, node_id, ActionReason.DISPLACED)
            for task in victims[:count]
        ]
    return stops


def _is_running(observed: ObservedState, task: TaskAssignment) -> bool:
    attempt = observed.attempts.get(task.task_id)
    return attempt is not None and attempt.state is AttemptState.RUNNING
