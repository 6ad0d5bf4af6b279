"""Decides when a rebalancing run starts, and advances it by one step.

A run is started by a user or automatically, and ends when no move is left that may start. All
progress is in the stored record, so a new leader continues from there and does nothing twice: a
task that has moved is no longer assigned to its old node.

An automatic run is triggered when a node joins or returns, and at the start of the configured daily
time window, but only while the cluster is stable. A node is new if the stored moves record does not
list it, so neither a restart nor a failover triggers rebalancing again.

Moves that relieve a node's memory (`relief.py`) begin at any time. They join the run in progress,
or form one of their own.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from typing import Final

from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    EventKind,
    EventLevel,
    Health,
    NodeCondition,
    RebalanceMode,
)
from dray.names import NodeId, RequestId, slot_name
from dray.scheduler.planning.placement.needs import WARM_UP_S
from dray.scheduler.planning.rebalance.moves import (
    PLANNED_MOVES_MAX,
    CopyState,
    add_next_moves,
    find_copy_state,
    live_tasks_of_slot,
    plan_allowed_moves,
    snapshot_after_moves,
)
from dray.scheduler.planning.rebalance.relief import (
    RELIEFS_MAX,
    find_nodes_to_relieve,
    list_recent_reliefs,
    plan_relief,
)
from dray.scheduler.planning.reconcile.budget import is_disrupted
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.rollout import ACTIVE_ROLLOUT_STATES
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.records import (
    MovesRecord,
    MovesRun,
    RebalanceOrder,
    RebalancingRecord,
    TaskMove,
)
from dray.views import RebalanceGoal, RebalanceSettings

AUTOMATIC_MOVES_MAX: Final = 1_000  # moves in an automatic run
REPLACEMENT_ASSIGN_TIMEOUT_S: Final = (
    15.0  # until a move has a replacement; otherwise the capacity is gone
)
REPLACEMENT_READY_TIMEOUT_S: Final = 600.0  # until the replacement serves
DISRUPTION_BUDGET_TIMEOUT_S: Final = (
    60.0  # an idle run waits for disruption budgets this long after its start
)

STABLE_AFTER_S: Final = 10.0  # since the last change of a node's condition
_UPGRADE_REASON: Final = "an earlier release has placed them"
_DAY_S: Final = 86_400.0
_MINUTE_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class RebalancingStep:
    """The record to store, and the events for users."""

    record: MovesRecord
    events: tuple[EventDraft, ...] = ()


def advance_rebalancing(
    context: PlanningContext, node_columns: ClusterViewBuilder
) -> RebalancingStep:
    """Return what to store next; the record as it is if nothing changes.

    Args:
        context: The store, the reports and the time.
        node_columns: Keeps the nodes' columns from one call to the next; changed.
    """
    step = _advance_run(context, node_columns)
    record, run, now_unix_s = step.record, step.record.run, context.now_unix_s
    # A run that has just ended is stored first: its user waits for the result.
    moves = () if step.events else tuple(plan_relief(context, node_columns, record))
    if not moves:
        return step
    if run is None or run.ended_unix_s:
        run_id, reason = RequestId(context.ids.new()), "a node is out of memory"
        run = MovesRun(
            run_id, RebalanceGoal.EVEN, True, reason, "", context.wall_unix_s, is_relief=True
        )
    reliefs = (*list_recent_reliefs(record, now_unix_s), *moves)[-RELIEFS_MAX:]
    record = replace(record, run=replace(run, moves=(*run.moves, *moves)), reliefs=reliefs)
    return RebalancingStep(record, tuple(_relief_event(context, move) for move in moves))


def _relief_event(context: PlanningContext, move: TaskMove) -> EventDraft:
    name = f"{move.slot.project}/{slot_name(move.slot.service, move.slot.slot)}"
    source, target = map(context.node_name, (move.from_node, move.to_node))
    message = f"{source} is out of memory: moving {name} to {target}"
    return EventDraft(
        EventKind.NODE, EventLevel.WARNING, f"node {source}", message, "memory pressure"
    )


def _date_ended_reliefs(record: MovesRecord, run: MovesRun, now_unix_s: PlannerTime) -> MovesRecord:
    """Return the record with this time on the relieving moves that `run` no longer has."""
    ended = {move.task_id for move in (record.run.moves if record.run else ())}
    ended -= {move.task_id for move in run.moves}
    dated = (
        replace(m, since_unix_s=now_unix_s) if m.task_id in ended else m for m in record.reliefs
    )
    return replace(record, reliefs=tuple(dated))


def _advance_run(context: PlanningContext, node_columns: ClusterViewBuilder) -> RebalancingStep:
    requested = context.snapshot.rebalancing or RebalancingRecord()
    record = context.snapshot.moves or MovesRecord(
        node_ids=schedulable_nodes(context), is_usage_reviewed=True, is_grouping_reviewed=True
    )
    record = replace(record, node_ids=recorded_nodes_still_available(context, record))
    if requested.order is not None and requested.order.run_id != record.order_id:
        record = _start_requested_run(context, record, requested.order)
    if record.run is None or record.run.ended_unix_s:
        cause = find_trigger(context, requested, record)
        if cause is None and _is_usage_review_due(context, record):
            is_wanted = requested.settings.mode is not RebalanceMode.OFF
            events = _suggest_moves(context, node_columns, _UPGRADE_REASON) if is_wanted else ()
            record = replace(record, is_usage_reviewed=True, is_grouping_reviewed=True)
            return RebalancingStep(record, events)
        return (
            RebalancingStep(record)
            if cause is None
            else _start_automatic_run(context, node_columns, record, cause)
        )
    run = _update_move_progress(context, record.run)
    record = _date_ended_reliefs(record, run, context.now_unix_s)
    is_late = run.is_automatic and not is_in_time_window(requested.settings, context.wall_unix_s)
    if requested.stopped == run.run_id or is_late:
        run = replace(run, moves_left=0)
    run, is_waiting = add_next_moves(context, node_columns, run)
    waits = (
        is_waiting
        and context.now_unix_s - context.locate_date(run.started_unix_s)
        < DISRUPTION_BUDGET_TIMEOUT_S
    )
    if run.moves or waits:
        return RebalancingStep(replace(record, run=run))
    run = replace(run, ended_unix_s=context.wall_unix_s)
    node_ids = record.node_ids if run.is_relief else schedulable_nodes(context)
    record = replace(record, run=run, node_ids=node_ids)
    return RebalancingStep(
        record, (_cluster_event(f"rebalancing finished: {_summarize_run(run)}", "rebalanced"),)
    )


def _start_requested_run(
    context: PlanningContext, record: MovesRecord, order: RebalanceOrder
) -> MovesRecord:
    """Return the record with a run that a user requested; moves in progress continue."""
    run = MovesRun(
        order.run_id,
        order.goal,
        reason="asked for",
        by=order.by,
        started_unix_s=context.wall_unix_s,
        moves_left=order.moves_max,
        moves=() if record.run is None else record.run.moves,
        avoids_pauses=order.avoids_pauses,
    )
    return replace(record, run=run, order_id=order.run_id)


def _start_automatic_run(
    context: PlanningContext,
    node_columns: ClusterViewBuilder,
    record: MovesRecord,
    cause: RebalanceTrigger,
) -> RebalancingStep:
    """Return the record with a new automatic run, if there is anything to move."""
    snapshot = context.snapshot
    settings = (snapshot.rebalancing or RebalancingRecord()).settings
    if cause is RebalanceTrigger.TIME_WINDOW_OPENED:
        record = replace(record, looked_unix_s=context.wall_unix_s)
    relieved = {move.slot.service_key for move in list_recent_reliefs(record, context.now_unix_s)}
    run = MovesRun(
        RequestId(context.ids.new()),
        settings.goal,
        is_automatic=True,
        reason=cause.value,
        started_unix_s=context.wall_unix_s,
        moves_left=AUTOMATIC_MOVES_MAX,
        left_alone=tuple(sorted(relieved)),
    )
    run, is_waiting = add_next_moves(context, node_columns, run)
    if run.moves or is_waiting:
        event = _cluster_event(f"rebalancing started: {cause.value}", "rebalancing")
        return RebalancingStep(replace(record, run=run), (event,))
    record = replace(record, node_ids=schedulable_nodes(context))
    if settings.mode is not RebalanceMode.SUGGEST:
        return RebalancingStep(record)
    return RebalancingStep(record, _suggest_moves(context, node_columns, cause.value))


def _suggest_moves(
    context: PlanningContext, node_columns: ClusterViewBuilder, reason: str
) -> tuple[EventDraft, ...]:
    """Return the event that suggests a rebalancing, if one would move anything."""
    snapshot = context.snapshot
    goal = (snapshot.rebalancing or RebalancingRecord()).settings.goal
    view = node_columns.current_view(snapshot_after_moves(snapshot), context.observed)
    moves = plan_allowed_moves(snapshot, context.observed, view, goal, PLANNED_MOVES_MAX).plan.moves
    count, is_gathering = len(moves), any(move.is_gathering for move in moves)
    benefit = "bring projects together" if is_gathering else "balance the nodes"
    tasks = "1 task" if count == 1 else f"{count} tasks"
    message = f"moving {tasks} would {benefit} ({reason}): see `dray cluster rebalance`"
    return (_cluster_event(message, "rebalancing suggested"),) if count else ()


def _is_usage_review_due(context: PlanningContext, record: MovesRecord) -> bool:
    """Return whether an upgraded cluster awaits its one suggestion, and has been measured."""
    return (
        not (record.is_usage_reviewed and record.is_grouping_reviewed)
        and any(usage.measured_s >= WARM_UP_S for usage in context.snapshot.usage.values())
        and _is_cluster_stable(context)
    )


def _update_move_progress(context: PlanningContext, run: MovesRun) -> MovesRun:
    """Return a run with the moves that are still under way, and the others counted."""
    left: list[TaskMove] = []
    alone = set(run.left_alone)
    moved, failed = run.moved, run.failed
    for move in run.moves:
        live = live_tasks_of_slot(context, move.slot)
        others = [item for item in live if item.task.task_id != move.task_id]
        age_s = context.now_unix_s - move.since_unix_s
        if move.is_with_data:
            outcome = _follow_data_move(context, move, others)
            left += [outcome] if isinstance(outcome, TaskMove) else []
            moved += outcome is True
            failed += outcome is False
            alone.update([move.slot.service_key] if isinstance(outcome, bool) else [])
        elif len(others) == len(live):  # the old task has ended
            moved += bool(others) and not move.is_given_up
        elif move.is_given_up:
            left += [move] if others else []
        elif others and (
            age_s >= REPLACEMENT_READY_TIMEOUT_S
            or any(_has_replacement_failed(context, replacement) for replacement in others)
        ):
            left.append(replace(move, is_given_up=True))
            alone.add(move.slot.service_key)
            failed += 1
        elif others or age_s < REPLACEMENT_ASSIGN_TIMEOUT_S:
            left.append(move)
        else:
            alone.add(move.slot.service_key)
    return replace(
        run, moves=tuple(left), moved=moved, failed=failed, left_alone=tuple(sorted(alone))
    )


def _follow_data_move(
    context: PlanningContext, move: TaskMove, replacements: list[AssignedTask]
) -> TaskMove | bool:
    """Return the move while it lasts, then whether its service runs on the new node."""
    state = find_copy_state(context, move)
    if state is not CopyState.ARRIVED:
        return move if state is CopyState.COPYING else False
    if not move.has_data_arrived:
        return replace(move, has_data_arrived=True, since_unix_s=context.now_unix_s)
    has_completed = move.slot in context.snapshot.job_verdicts  # it gets no replacement
    if has_completed or (replacements and not is_disrupted(context, replacements)):
        return True
    is_late = context.now_unix_s - move.since_unix_s >= REPLACEMENT_READY_TIMEOUT_S
    has_failed = any(_has_replacement_failed(context, item) for item in replacements)
    return False if is_late or has_failed else move


def _has_replacement_failed(context: PlanningContext, item: AssignedTask) -> bool:
    """Return whether a replacement has exited at least once, is unhealthy, or is lost."""
    attempt = context.latest_attempt(item)
    if attempt is None:
        return context.is_down(item.node_id)
    has_ended = attempt.state in TERMINAL_ATTEMPT_STATES or attempt.attempt > 1
    return has_ended or attempt.health is Health.UNHEALTHY


def _summarize_run(run: MovesRun) -> str:
    moved = "1 task has moved" if run.moved == 1 else f"{run.moved} tasks have moved"
    return f"{moved}; {run.failed} failed to move" if run.failed else moved


def _cluster_event(message: str, reason: str) -> EventDraft:
    return EventDraft(EventKind.CLUSTER, EventLevel.INFO, "cluster", message, reason)


class RebalanceTrigger(enum.Enum):
    """Why automatic rebalancing starts; the value is the phrase that users see."""

    NODE_JOINED = "a node has joined or returned"
    TIME_WINDOW_OPENED = "the set time of day has come"


def is_rebalancing_due(context: PlanningContext) -> bool:
    """Return whether rebalancing has work to do. The planning context needs no tasks."""
    record = context.snapshot.moves
    requested = context.snapshot.rebalancing or RebalancingRecord()
    if requested.order is not None and (
        record is None or requested.order.run_id != record.order_id
    ):
        return True
    if find_nodes_to_relieve(context, record or MovesRecord()):
        return True
    if record is None:  # the nodes that are there now are not new
        return _is_cluster_stable(context)
    if record.run is not None and not record.run.ended_unix_s:
        return True
    if _is_usage_review_due(context, record):
        return True
    is_same = recorded_nodes_still_available(context, record) == record.node_ids
    return not is_same or find_trigger(context, requested, record) is not None


def find_trigger(
    context: PlanningContext, requested: RebalancingRecord, record: MovesRecord
) -> RebalanceTrigger | None:
    """Return the trigger for rebalancing now; None if there is none or the cluster is unstable."""
    now_unix_s = context.wall_unix_s
    if not is_in_time_window(requested.settings, now_unix_s):
        return None
    length_s, since_s = _window_length_and_elapsed_s(requested.settings, now_unix_s)
    is_new = not set(schedulable_nodes(context)) <= set(record.node_ids)
    # A time far in the future comes from a clock that was ahead.
    is_recent = now_unix_s - since_s <= record.looked_unix_s <= now_unix_s + _DAY_S
    is_time = length_s > 0 and not is_recent
    if not (is_new or is_time) or not _is_cluster_stable(context):
        return None
    return RebalanceTrigger.NODE_JOINED if is_new else RebalanceTrigger.TIME_WINDOW_OPENED


def is_in_time_window(settings: RebalanceSettings, now_unix_s: float) -> bool:
    """Return whether automatic rebalancing is allowed at this time of day."""
    length_s, since_s = _window_length_and_elapsed_s(settings, now_unix_s)
    return not length_s or since_s < length_s


def _window_length_and_elapsed_s(
    settings: RebalanceSettings, now_unix_s: float
) -> tuple[float, float]:
    """Return the window's length (0: no window), and the time since it last opened."""
    length_s = (settings.until_minute - settings.from_minute) * _MINUTE_S % _DAY_S
    return length_s, (now_unix_s - settings.from_minute * _MINUTE_S) % _DAY_S


def schedulable_nodes(context: PlanningContext) -> tuple[NodeId, ...]:
    """Return the nodes that take new tasks."""
    return tuple(sorted(filter(context.is_schedulable, context.snapshot.nodes)))


def recorded_nodes_still_available(
    context: PlanningContext, record: MovesRecord
) -> tuple[NodeId, ...]:
    """Return the record's nodes that are still registered, and neither down nor drained."""
    return tuple(
        node_id
        for node_id in record.node_ids
        if context.is_registered(node_id)
        and not context.is_down(node_id)
        and not context.is_drained(node_id)
    )


def _is_cluster_stable(context: PlanningContext) -> bool:
    """Return whether all node conditions are known and settled, and no update is in progress."""
    nodes = [context.node_observation(node_id) for node_id in context.snapshot.nodes]
    is_settled = all(
        node is not None
        and node.condition is not NodeCondition.UNKNOWN
        and context.now_unix_s - node.condition_since_unix_s >= STABLE_AFTER_S
        for node in nodes
    )
    rollouts = context.snapshot.rollouts.values()
    return (
        bool(nodes)
        and is_settled
        and not any(rollout.state in ACTIVE_ROLLOUT_STATES for rollout in rollouts)
    )
