"""Generates a round's cluster events: task actions, node condition changes and unplaced slots."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, assert_never

from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    EventKind,
    EventLevel,
    NodeCondition,
    SlotKey,
    StringMap,
)
from dray.names import NodeId, slot_name
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement import RefusalReason, UnplacedSlots
from dray.scheduler.planning.placement.result import NODE_CHOICE_FIELD, NodeChoice
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import (
    ActionReason,
    CreateTask,
    ForgetTask,
    MoveTask,
    PlanningFailure,
    StopTask,
    service_display_name,
)
from dray.scheduler.planning.reconcile.data.anonymous_pins import find_pinned
from dray.scheduler.planning.reconcile.inputs.observed import ConditionChange
from dray.scheduler.planning.reconcile.inputs.planning_context import describe_reason, is_relief
from dray.scheduler.planning.reconcile.node_checks import RoleCheck, RoleNeed
from dray.scheduler.planning.round.anonymous_volumes import anonymous_volume_nodes
from dray.scheduler.planning.round.plan import RoundPlan
from dray.scheduler.planning.round.steps import AddTaskEdit, AssignmentStep, RemoveTaskEdit
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.records import CronVerdict, RunVerdict
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys

_LEVEL_BY_CONDITION: Mapping[NodeCondition, EventLevel] = {
    NodeCondition.READY: EventLevel.INFO,
    NodeCondition.UNKNOWN: EventLevel.INFO,
    NodeCondition.DOWN: EventLevel.ERROR,
}
_MESSAGE_BY_CONDITION: Mapping[NodeCondition, str] = {
    NodeCondition.READY: "node {} is ready",
    NodeCondition.ISOLATED: "node {} is isolated: no other node can reach it",
    NodeCondition.UNREACHABLE: "node {} is unreachable from the leader, but other nodes reach it",
    NodeCondition.STALLED: "node {} is stalled: it accepts connections, but does not respond",
    NodeCondition.AGENT_DOWN: (
        "the dray daemon on {} is not running, or the host is rebooting; its tasks are kept"
    ),
    NodeCondition.DOWN: "node {} is down",
}
_LOST_VOLUME_REFUSALS = frozenset({RefusalReason.NOT_READY, RefusalReason.PINNED_ELSEWHERE})

PRE_STOP_EVENT_REASON: Final = "pre_stop failed"
SKIP_EVENT_INTERVAL_S: Final = (
    3_600.0  # consecutive skipped runs closer than this give no new event
)
# For an event's message; programs match its reason, which therefore keeps the planner's words.
_PLAIN_REASONS: Final = {
    ActionReason.NEW_SLOT: "new replica",
    ActionReason.DUPLICATE: "the replica had two containers",
    ActionReason.NOT_NEEDED: "another container of the replica serves",
}


def leader_elected_event(scheduler: str, epoch: str) -> EventDraft:
    """Return the event of an election."""
    message = f"scheduler {scheduler} is now the leader"
    fields = (("epoch", epoch),)
    return EventDraft(
        EventKind.LEADER, EventLevel.INFO, f"scheduler {scheduler}", message, "elected", fields
    )


def planning_failure_event(failure: PlanningFailure) -> EventDraft:
    """Return the event of a project that cannot be planned."""
    error = failure.error
    message = f"project {failure.project} keeps running unchanged: planning failed: {error!r}"
    return EventDraft(
        EventKind.PROJECT, EventLevel.ERROR, failure.project, message, "planning failed"
    )


def node_condition_events(
    snapshot: Snapshot, changes: Iterable[ConditionChange]
) -> Iterator[EventDraft]:
    """Yield events of nodes' changed conditions, except changes from and to UNKNOWN.

    A zone that is cut off has one event for all its nodes, and one when it is back.
    """
    for change in changes:
        if change.is_first_of_zone:
            yield _build_zone_event(change)
        record = snapshot.nodes.get(change.node_id)
        if record is None or change.zone or NodeCondition.UNKNOWN in (change.before, change.after):
            continue
        after = change.after.name.lower().replace("_", " ")
        yield EventDraft(
            EventKind.NODE,
            _LEVEL_BY_CONDITION.get(change.after, EventLevel.WARNING),
            f"node {record.name}",
            _MESSAGE_BY_CONDITION[change.after].format(record.name),
            f"node {after}",
            (("before", change.before.name.lower()),),
        )


def _build_zone_event(change: ConditionChange) -> EventDraft:
    subject = f"zone {change.zone}"
    if change.after is NodeCondition.READY:
        message = f"{subject} is reachable again"
        return EventDraft(EventKind.NODE, EventLevel.INFO, subject, message, "zone ready")
    message = f"{subject} is cut off: none of its nodes responds"
    return EventDraft(EventKind.NODE, EventLevel.ERROR, subject, message, "zone down")


def task_action_events(
    round_plan: RoundPlan, done: Iterable[AssignmentStep]
) -> Iterator[EventDraft]:
    """Yield the events of steps that were carried out."""
    snapshot = round_plan.snapshot
    homes = anonymous_volume_nodes(snapshot, round_plan.observed, round_plan.plan)
    checks = round_plan.observed.node_checks or {}
    role_failures = {
        need.task_id: check.failure
        for need, check in checks.items()
        if isinstance(need, RoleNeed) and isinstance(check, RoleCheck)
    }
    for step in done:
        yield from _list_hook_failures(round_plan, step)
        added = next((edit.node_id for edit in step.edits if isinstance(edit, AddTaskEdit)), None)
        action = step.action
        subject = _slot_display_name(action.slot)
        match action:
            case CreateTask():
                assert added is not None
                message = f"{subject} starts on {_node_name(snapshot, added)}"
            case MoveTask():
                old = _node_name(snapshot, action.old_node_id)
                to = "" if added is None else f" to {_node_name(snapshot, added)}"
                message = f"{subject} moves from {old}{to}" if to else f"{subject} stops on {old}"
                if added == action.old_node_id:
                    message = f"{subject} is replaced on {old}"
                if added is not None and action.reason is ActionReason.CANARY_STARTED:
                    message = f"{subject} starts on {_node_name(snapshot, added)}"
            case StopTask():
                message = f"{subject} stops on {_node_name(snapshot, action.node_id)}"
            case ForgetTask() if _may_still_run(round_plan, action):
                message = f"{subject} stops on {_node_name(snapshot, action.node_id)}, if it runs"
            case ForgetTask():
                continue
            case _:
                assert_never(action)
        reason = describe_reason(snapshot.moves, action.slot, action.reason)
        task_id = action.old_task_id if isinstance(action, MoveTask) and not added else None
        fields: StringMap = (("task_id", task_id or action.task_id),)
        if added is not None and step.node_choice is not None:
            is_moved = action.reason is ActionReason.REBALANCED
            choice = NodeChoice.MOVED if is_moved else step.node_choice
            choice = (
                NodeChoice.RELIEF if is_moved and is_relief(snapshot.moves, action.slot) else choice
            )
            fields = ((NODE_CHOICE_FIELD, choice.name.lower()), *fields)
        message += f": {_PLAIN_REASONS.get(action.reason, reason)}"
        yield EventDraft(EventKind.TASK, EventLevel.INFO, subject, message, reason, fields)
        if task_id and (failure := role_failures.get(task_id)):
            message = f"{subject} was stopped although {failure}"
            yield EventDraft(
                EventKind.TASK, EventLevel.WARNING, subject, message, "primary unknown", fields
            )
        nodes = homes.get(action.slot, ())
        last = nodes[0] if nodes else None
        if added and last and added != last and _has_unpinned_data(round_plan, action.slot, last):
            yield _volume_left_behind_event(snapshot, action.slot, added, nodes)


def _has_unpinned_data(round_plan: RoundPlan, slot: SlotKey, node_id: NodeId) -> bool:
    """Return whether a node has files in a slot's anonymous volumes; pinned ones move with it."""
    node = round_plan.observed.nodes.get(node_id)
    paths = (path for owner, path in node.anonymous_data if owner == slot) if node else ()
    return any(find_pinned(round_plan.snapshot, slot, path) is None for path in paths)


def _list_hook_failures(round_plan: RoundPlan, step: AssignmentStep) -> Iterator[EventDraft]:
    """Yield a failed pre_stop hook along with its task's removal, which commands wait for."""
    slot = step.action.slot
    for task_id in (edit.task_id for edit in step.edits if isinstance(edit, RemoveTaskEdit)):
        report = round_plan.observed.attempts.get(task_id)
        if report and report.has_hook_failed:
            subject = _slot_display_name(slot)
            message = f"{subject} was stopped although its hook {report.reason}"
            revision = str(round_plan.snapshot.revision)  # a wait reports those after its write
            fields = (("service", slot.service), ("store_revision", revision), ("task_id", task_id))
            yield EventDraft(
                EventKind.TASK, EventLevel.WARNING, subject, message, PRE_STOP_EVENT_REASON, fields
            )


def _may_still_run(round_plan: RoundPlan, action: ForgetTask) -> bool:
    """Return whether a task is given up with its node, before any event has said that it stops."""
    attempt = round_plan.observed.attempts.get(action.task_id)
    if attempt is not None and attempt.state in TERMINAL_ATTEMPT_STATES:
        return False
    tasks = round_plan.snapshot.assignments[action.node_id].tasks
    return any(task.task_id == action.task_id and not task.stop for task in tasks)


def _volume_left_behind_event(
    snapshot: Snapshot, slot: SlotKey, node_id: NodeId, homes: Sequence[NodeId]
) -> EventDraft:
    """Return the warning for a task that starts away from the anonymous volumes of its slot."""
    subject = _slot_display_name(slot)
    data = "older data in its anonymous volumes" if node_id in homes else "empty anonymous volumes"
    kept = f"the data on {_node_name(snapshot, homes[0])} is kept (`dray volume ls`)"
    message = f"{subject} starts on {_node_name(snapshot, node_id)} with {data}; {kept}"
    return EventDraft(EventKind.VOLUME, EventLevel.WARNING, subject, message, "volume left behind")


def pending_reasons_and_events(
    round_plan: RoundPlan, last_reasons: Mapping[SlotKey, Reason]
) -> tuple[dict[SlotKey, Reason], list[EventDraft]]:
    """Return what slots wait for, and events for those with a new reason to have no node.

    Args:
        last_reasons: The last reason of each pending slot.
    """
    pending: dict[SlotKey, Reason] = {}
    drafts: list[EventDraft] = []
    lost_volumes: dict[str, list[Reason]] = {}
    for note in round_plan.plan.notes:
        if reasons.needs_volume_recovery(note.reason):
            lost_volumes.setdefault(note.subject, []).append(note.reason)
    for unplaced in round_plan.placement.unplaced:
        notes = lost_volumes.get(service_display_name(unplaced.slots[0].service_key), ())
        reason = _pending_reason(unplaced, notes)
        # Slots share their reason, so most are recognized by identity, which is faster.
        last = last_reasons.get(unplaced.slots[0])
        known = (last,) if last == reason else (reason,)
        fresh = [slot for slot in unplaced.slots if last_reasons.get(slot) not in known]
        pending.update(dict.fromkeys(unplaced.slots, reason))
        if fresh:
            first = fresh[0]
            more = f" and {len(fresh) - 1} more" if len(fresh) > 1 else ""
            message = f"{_slot_display_name(first)}{more}: no suitable node: {describe(reason)}"
            drafts.append(
                EventDraft(
                    EventKind.TASK,
                    EventLevel.WARNING,
                    _slot_display_name(first),
                    message,
                    "no room",
                )
            )
    return {**pending, **round_plan.wait_by_slot}, drafts


def _pending_reason(unplaced: UnplacedSlots, lost_volume_notes: Sequence[Reason]) -> Reason:
    """Return why slots have no node; a lost volume is a more useful cause than the refusals."""
    nearest = unplaced.closest_node
    if lost_volume_notes and nearest is not None and nearest.reason in _LOST_VOLUME_REFUSALS:
        return reasons.VolumesNeedRecovery(tuple(lost_volume_notes))
    if unplaced.explanation:
        return reasons.NoSuitableNode(unplaced.explanation)
    counts = tuple((refusal.nodes, refusal.reason) for refusal in unplaced.refusals)
    return reasons.NoSuitableNode("", counts)


def _slot_display_name(slot: SlotKey) -> str:
    return f"{slot.project}/{slot_name(slot.service, slot.slot)}"


def _node_name(snapshot: Snapshot, node_id: NodeId) -> str:
    record = snapshot.nodes.get(node_id)
    return record.name if record is not None else node_id


def run_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield events for the runs and skipped runs between two snapshots."""
    for key in sorted(differing_keys(before.services, after.services)):
        record = after.services.get(key)
        if record is None or record.spec.dray.run is None or key in before.services:
            continue
        run = record.spec.dray.run
        subject = f"{key.project}/{run.job}"
        message = f"run {run.number} of {subject} starts"
        by = "" if run.due_unix_s else record.by
        yield EventDraft(EventKind.JOB, EventLevel.INFO, subject, message, "run begins", by=by)
    for job in sorted(differing_keys(before.run_verdicts, after.run_verdicts)):
        ended = after.run_verdicts.get(job)
        if ended is not None and job not in before.run_verdicts:
            yield _run_ended_event(ended)
    for key in sorted(differing_keys(before.cron_verdicts, after.cron_verdicts)):
        old, new = before.cron_verdicts.get(key), after.cron_verdicts.get(key)
        if old is None or new is None or new.skipped_unix_s <= old.skipped_unix_s:
            continue
        was_skipped = old.skipped_unix_s == old.tick_unix_s
        if not was_skipped or new.skipped_unix_s - old.skipped_unix_s >= SKIP_EVENT_INTERVAL_S:
            yield _run_skipped_event(new)


def _run_ended_event(verdict: RunVerdict) -> EventDraft:
    subject, number = service_display_name(verdict.job), verdict.run.number
    fields: StringMap = (("exit_code", str(verdict.exit_code)),)
    took = ""
    if verdict.started_unix_s:
        seconds = f"{max(0.0, verdict.ended_unix_s - verdict.started_unix_s):.0f}"
        fields, took = (("duration_s", seconds), *fields), f" after {seconds} s"
    if not verdict.exit_code:
        message = f"run {number} of {subject} has completed{took}"
        return EventDraft(EventKind.JOB, EventLevel.INFO, subject, message, "run completed", fields)
    if verdict.run.stopped:
        message = f"run {number} of {subject} was stopped early: {verdict.run.stopped}"
        return EventDraft(EventKind.JOB, EventLevel.INFO, subject, message, "run ended", fields)
    message = f"run {number} of {subject} has failed: "
    message += verdict.reason or f"exit code {verdict.exit_code}"
    return EventDraft(EventKind.JOB, EventLevel.WARNING, subject, message, "run failed", fields)


def _run_skipped_event(verdict: CronVerdict) -> EventDraft:
    subject = service_display_name(verdict.service)
    message = f"{subject} did not run as scheduled: {verdict.skipped_reason}"
    return EventDraft(EventKind.JOB, EventLevel.WARNING, subject, message, "run skipped")
