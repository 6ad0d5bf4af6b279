"""Finds the result of a job's slot: what its node has reported, or that it is stopped early."""

from __future__ import annotations

from dray.cluster.exits import STOPPED_EXIT_CODE
from dray.model import AttemptState, ServiceRecord, SlotKey
from dray.scheduler.planning.reconcile.completed_slots import read_result
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.records import JobVerdict
from dray.units import format_duration


def find_job_result(
    context: PlanningContext, record: ServiceRecord, slot: SlotKey, items: list[AssignedTask]
) -> JobVerdict | None:
    """Return the final result of a job's slot, if it has one; a success comes first."""
    current = [
        item
        for item in items
        if context.are_revisions_equivalent(
            slot.service_key, item.task.service_revision, record.revision
        )
    ]
    reported = (read_result(context, record.revision, item) for item in current)
    result = min(filter(None, reported), key=lambda end: abs(end.exit_code), default=None)
    timeout_s = record.spec.dray.timeout_s
    if not result and timeout_s and any(_is_overdue(context, item, timeout_s) for item in current):
        reason = f"it ran longer than its timeout of {format_duration(timeout_s)}"
        return build_stopped_result(context, slot, reason)
    return result


def _is_overdue(context: PlanningContext, item: AssignedTask, timeout_s: float) -> bool:
    """Return whether a task is known to have run for too long.

    On a node that does not report, it may have succeeded in time.
    """
    attempt = context.latest_attempt(item)
    return (
        attempt is not None
        and attempt.state is AttemptState.RUNNING
        and bool(attempt.started_unix_s)
        and context.has_current_reports(item.node_id)
        and context.has_passed_else_wake_at(attempt.started_unix_s + timeout_s)
    )


def build_stopped_result(context: PlanningContext, slot: SlotKey, reason: str) -> JobVerdict:
    """Return the result of a slot that is ended early; its task is told to stop after that."""
    record = context.snapshot.services[slot.service_key]
    items = context.assigned_tasks.get(slot.service_key, {}).get(slot.slot, [])
    attempt = context.latest_attempt(items[0]) if items else None
    return JobVerdict(
        slot,
        record.revision,
        STOPPED_EXIT_CODE,
        reason,
        items[0].node_id if items else None,
        context.observed.wall_clock.to_date(attempt.started_unix_s) if attempt else 0.0,
        context.wall_unix_s,
        attempt.task_id if attempt else None,
        attempt.attempt if attempt else 0,
    )
