"""Decides when a paused update has recovered, and whether its retry needs a rollout."""

from __future__ import annotations

from collections.abc import Mapping

from dray.cluster.crash_loops import required_stable_uptime_s
from dray.model import ServiceKey, ServiceRecord
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.rollout import SlotRolloutStatus
from dray.scheduler.store.core.records import RolloutVerdict
from dray.views import RolloutState


def has_paused_update_recovered(
    context: PlanningContext,
    record: ServiceRecord,
    rollout: RolloutVerdict | None,
    views: Mapping[int, SlotRolloutStatus],
) -> bool:
    """Return whether all tasks of a paused update are new, and have stayed up or completed."""
    if rollout is None or rollout.state is not RolloutState.PAUSED or rollout.has_failed_requests:
        return False
    if not views or any(
        view.old_revision is not None or not view.is_new_task_healthy for view in views.values()
    ):
        return False
    return all(
        context.has_reported_final_exit(item) or _has_run_stably(context, record, item)
        for items in context.assigned_tasks.get(rollout.service, {}).values()
        for item in items
    )


def is_retry_of_server(
    context: PlanningContext, last: RolloutVerdict | None, views: Mapping[int, SlotRolloutStatus]
) -> bool:
    """Return whether a server's next tasks follow a paused update, and so must be monitored.

    Without a rollout, their exit with 0 would count as a success. For a migration it is one.
    """
    if last is None or last.state is not RolloutState.PAUSED or not views:
        return False
    has_begun = any(view.has_new_task for view in views.values())
    return last.service in context.snapshot.port_verdicts and not has_begun


def is_fully_rolled_out(context: PlanningContext, record: ServiceRecord) -> bool:
    """Return whether all tasks of a service run a revision, and one has done so for long."""
    key = ServiceKey(record.project, record.spec.name)
    live = [
        item
        for items in context.assigned_tasks.get(key, {}).values()
        for item in items
        if not item.task.stop and not context.has_reported_final_exit(item)
    ]
    return any(
        context.is_task_serving(item) and _has_run_stably(context, record, item) for item in live
    ) and all(
        context.are_revisions_equivalent(key, item.task.service_revision, record.revision)
        for item in live
    )


def _has_run_stably(context: PlanningContext, record: ServiceRecord, item: AssignedTask) -> bool:
    """Return whether a task has outlasted its failed runs; if not, plan again when it has."""
    attempt = context.latest_attempt(item)
    if attempt is None:
        return False
    monitored_s = max(attempt.short_runs_s, default=0.0) + record.spec.update.monitor_s
    uptime_s = max(monitored_s, required_stable_uptime_s(attempt.short_runs_s))
    return context.has_passed_else_wake_at(attempt.started_unix_s + uptime_s)
