"""Summarizes each slot's tasks for a rollout: old or new revision, healthy or failed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    AttemptReport,
    AttemptState,
    Health,
    RestartCondition,
    ServiceKey,
    ServiceRevision,
    has_data,
)
from dray.scheduler.planning.reconcile.actions import StatusNote
from dray.scheduler.planning.reconcile.inputs.observed import ImageNeed
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.rollout import ACTIVE_ROLLOUT_STATES, SlotRolloutStatus
from dray.scheduler.store.core.records import RolloutVerdict
from dray.views import RolloutState

__all__ = [
    "CONFIRMATION_NOTE_PREFIX",
    "UNFINISHED_ROLLOUT_STATES",
    "confirm_reports",
    "rollout_status_by_slot",
]

CONFIRMATION_NOTE_PREFIX: Final = "the update waits for"
LATE_RESPONSE_S: Final = 2.0
UNFINISHED_ROLLOUT_STATES: Final = ACTIVE_ROLLOUT_STATES | {RolloutState.PAUSED}


def rollout_status_by_slot(
    context: PlanningContext,
    key: ServiceKey,
    target: ServiceRevision,
    wanted: Iterable[int],
    stored: RolloutVerdict | None,
) -> dict[int, SlotRolloutStatus]:
    """Return the slots as a rollout sees them; empty if there is no rollout, and none is due."""
    held = context.assigned_tasks.get(key, {})
    is_open = stored is not None and stored.state in UNFINISHED_ROLLOUT_STATES
    if not is_open and all(
        item.task.service_revision == target for items in held.values() for item in items
    ):
        return {}
    is_long = stored is not None and stored.canary is not None and stored.canary.step > 0
    record = context.snapshot.service_revision(key, target)
    status_of = partial(
        _rollout_status_of_slot,
        context,
        target,
        may_pause=is_long or (record is not None and record.spec_entry.sleeps),
        runs_once=record is not None
        and record.spec.task.restart.condition is RestartCondition.NONE,
        has_budget=context.snapshot.services[key].spec.dray.unavailable_max is not None,
    )
    views = {number: status_of(held.get(number, [])) for number in wanted}
    for need, check in (context.observed.image_checks or {}).items():
        if check.is_final and (need.service, need.revision) == (key, target):
            return _fail_waiting_slots(views, f"{context.node_name(need.node_id)} {check.failure}")
    return views


def confirm_reports(
    context: PlanningContext,
    key: ServiceKey,
    target: ServiceRevision,
    notes: list[StatusNote],
    slots: Iterable[int],
    after_unix_s: float,
) -> bool:
    """Return whether the nodes of these slots have responded after a time; if not, ask them.

    A stalled node reports no exit, so its silence does not show that a task has survived. A late
    response adds to `notes`.
    """
    checks, held = context.observed.image_checks, context.assigned_tasks.get(key, {})
    if checks is None:
        return True
    silent = []
    live = (item for number in slots for item in held.get(number, ()) if not item.task.stop)
    for node_id in {item.node_id for item in live}:
        if context.is_down(node_id) or not context.is_registered(node_id):
            continue
        need, node = (
            ImageNeed(key, target, node_id, after_unix_s),
            context.node_observation(node_id),
        )
        context.image_needs.add(need)
        if need not in checks or checks[need].failure or node is None or node.is_catching_up:
            silent.append(context.node_name(node_id))
    if silent and context.now_unix_s < after_unix_s + LATE_RESPONSE_S:
        context.request_wakeup_at(after_unix_s + LATE_RESPONSE_S)
    elif silent:
        message = (
            f"{CONFIRMATION_NOTE_PREFIX} {min(silent)} to confirm that its new tasks still run; "
            f"to go on without it, use `dray node drain {min(silent)}`"
        )
        if (note := StatusNote(f"{key.project}/{key.service}", message)) not in notes:
            notes.append(note)
    return not silent


def _fail_waiting_slots(
    views: Mapping[int, SlotRolloutStatus], reason: str
) -> dict[int, SlotRolloutStatus]:
    """Return the slots after their image has proved unobtainable.

    Before the first replacement a rollback changes nothing, so it happens whatever the policy says.
    """
    is_untouched = not any(view.has_new_task for view in views.values())
    return {
        number: view
        if view.has_new_task or view.old_revision is None
        else replace(
            view, has_failed=True, failure_reason=reason, was_rejected_by_engine=is_untouched
        )
        for number, view in views.items()
    }


def _has_slot_data(context: PlanningContext, item: AssignedTask) -> bool:
    """Return whether a task has named volumes, directories of its host or anonymous volumes."""
    slot, node = item.task.slot, context.node_observation(item.node_id)
    record = context.snapshot.service_revision(slot.service_key, item.task.service_revision)
    has_mounts = record is None or has_data(record.spec.task.container)
    return has_mounts or (node is not None and slot in node.anonymous_volumes)


def _rollout_status_of_slot(
    context: PlanningContext,
    target: ServiceRevision,
    items: list[AssignedTask],
    *,
    may_pause: bool,
    runs_once: bool,
    has_budget: bool,
) -> SlotRolloutStatus:
    """Return a slot as a rollout sees it; `may_pause` is as for `_has_attempt_failed`."""
    live = [item for item in items if not item.task.stop]
    new, old = [], []
    for item in live:
        if not context.matches_revision(item, target):
            if not context.has_reported_final_exit(item):
                old.append(item.task.service_revision)
        elif not context.is_given_up(item):
            new.append(item)
    attempts = [attempt for item in new if (attempt := context.latest_attempt(item))]
    failed = [attempt for attempt in attempts if _has_attempt_failed(attempt, may_pause=may_pause)]
    has_done = False
    if runs_once:
        has_done = any(attempt.state is AttemptState.COMPLETED for attempt in attempts)
        failed = [] if has_done else failed  # it had to run once, and has
    return SlotRolloutStatus(
        max(old, default=None),
        bool(new),
        has_done
        or any(context.is_task_serving(item) for item in new)
        or any(attempt.is_asleep for attempt in attempts),
        bool(failed),
        next((attempt.reason for attempt in failed if attempt.reason), ""),
        any(attempt.state is AttemptState.REJECTED for attempt in failed),
        needs_repair=has_budget
        and not new
        and any(context.observed.is_task_broken(item.task.task_id) for item in live),
        lacks_health_check=any(
            attempt.state is AttemptState.RUNNING and attempt.health is Health.NONE
            for attempt in attempts
        ),
        has_data=any(_has_slot_data(context, item) for item in new),
    )


def _has_attempt_failed(attempt: AttemptReport, *, may_pause: bool) -> bool:
    """Return whether a new task has failed at least once, even if its node restarted it.

    With `may_pause`, a restart after sleeping or after a host reboot is not a failure.
    """
    if attempt.is_asleep:
        return False
    has_ended = attempt.state in TERMINAL_ATTEMPT_STATES or attempt.attempt > 1
    if may_pause and has_ended:
        is_over = attempt.state in TERMINAL_ATTEMPT_STATES and not attempt.next_attempt_unix_s
        has_ended = is_over or attempt.restarts > 0
    return has_ended or attempt.health is Health.UNHEALTHY
