"""Connects a service's tasks to its rollout: slot statuses, canary inputs and safe revisions.

In a paused update, a failed task stays where it is, for its logs and in case it recovers. Once a
task of its slot must leave its node, the slot returns to the revision that serves. Otherwise the
replacement would fail too, and a drain would wait for it forever.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from dray.cluster.crash_loops import is_looping, is_retrying
from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    AttemptReport,
    AttemptState,
    Health,
    PortProtocol,
    RestartCondition,
    RevisionOutcome,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    has_data,
)
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile.actions import (
    Action,
    ForgetTask,
    StatusNote,
    StopTask,
    StoreVerdict,
    VerdictChange,
)
from dray.scheduler.planning.reconcile.completed_slots import list_slot_results
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.members import check_role
from dray.scheduler.planning.reconcile.node_checks import (
    ImageCheck,
    ResponseCheck,
    ResponseNeed,
)
from dray.scheduler.planning.reconcile.slots import must_leave_node
from dray.scheduler.planning.rollout import (
    ACTIVE_ROLLOUT_STATES,
    CanaryInputs,
    RolloutStep,
    SlotRolloutStatus,
    is_update_paused,
)
from dray.scheduler.planning.rollout.canary import CanaryTaskHealth
from dray.scheduler.planning.rollout.error_rates import split_request_counts
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

UNFINISHED_ROLLOUT_STATES: Final = ACTIVE_ROLLOUT_STATES | {RolloutState.PAUSED}

PORT_REPORT_TIMEOUT_S: Final = 30.0  # after a task's start; a node may fail to measure them
_EPHEMERAL_PORT_MIN: Final = 32_768  # Linux picks ports from here on at random

_REVISIONS_SEARCHED_MAX = 1_000  # revision numbers, back from the one that is replaced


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
    is_member = find_set(context.snapshot, key) is not None
    runs_once = record is not None and _may_run_once(context, record)
    newest = context.snapshot.services[key]
    is_under_way = is_open and stored is not None and stored.to_revision == newest.revision
    if runs_once and not is_under_way and _is_retrying_throughout(context, key):
        return {}  # a failing migration is simply replaced: a rollback to it would not help
    status_of = partial(
        _rollout_status_of_slot,
        context,
        target,
        may_pause=is_long or (record is not None and record.spec_entry.sleeps),
        runs_once=runs_once,
        counts_exited=_counts_exited_tasks(context, key, stored),
        has_budget=is_member or newest.spec.dray.unavailable_max is not None,
    )
    views = {number: status_of(held.get(number, [])) for number in wanted}
    # A stored result stands in for a task that is gone.
    for number, result in list_slot_results(context, key, target).items():
        view = views.get(number)
        if view is not None and not view.has_new_task and view.old_revision is None:
            is_done = runs_once and not result.exit_code
            views[number] = SlotRolloutStatus(
                has_new_task=True, is_new_task_healthy=is_done, has_failed=not is_done
            )
    if is_member and not is_update_paused(newest, stored):
        views = {n: _with_role(context, view, held.get(n, [])) for n, view in views.items()}
    for need, check in (context.observed.node_checks or {}).items():
        if (
            isinstance(check, ImageCheck)
            and check.is_final
            and (need.service, need.revision) == (key, target)
        ):
            return _fail_waiting_slots(views, f"{context.node_name(need.node_id)} {check.failure}")
    return views


def _may_run_once(context: PlanningContext, target: ServiceRecord) -> bool:
    """Return whether a task that exits with 0 has done its work, like a migration.

    It has not if the service is a server, whose earlier tasks have listened on a port. Several
    replicas with `on-failure` are workers.
    """
    if ServiceKey(target.project, target.spec.name) in context.snapshot.port_verdicts:
        return False
    condition = target.spec.task.restart.condition
    if condition is RestartCondition.ON_FAILURE:
        return target.spec.mode.replicas == 1
    return condition is RestartCondition.NONE


def _counts_exited_tasks(
    context: PlanningContext, key: ServiceKey, stored: RolloutVerdict | None
) -> bool:
    """Return whether only a rollout may replace old tasks that have exited for good.

    A paused update replaces nothing. Its retry must be monitored too if the service is a server, so
    the tasks count until the retry's first batch, which may wait for a dependency.
    """
    if stored is None:
        return False
    if is_update_paused(context.snapshot.services[key], stored):
        return True
    has_not_begun = stored.state is RolloutState.RUNNING and not stored.batches
    is_server = key in context.snapshot.port_verdicts
    return is_server and (stored.state is RolloutState.PAUSED or has_not_begun)


def _is_retrying_throughout(context: PlanningContext, key: ServiceKey) -> bool:
    """Return whether all live tasks of a service are being retried after an early exit."""
    items = (item for items in context.assigned_tasks.get(key, {}).values() for item in items)
    attempts = [context.latest_attempt(item) for item in items if not item.task.stop]
    return all(
        attempt and is_retrying(context.with_dates(attempt), context.wall_unix_s)
        for attempt in attempts
    )


def _with_role(
    context: PlanningContext, view: SlotRolloutStatus, items: list[AssignedTask]
) -> SlotRolloutStatus:
    if view.old_revision is None or view.has_new_task:
        return view
    role, attempt = check_role(context, items[0]), context.latest_attempt(items[0])
    is_crashing = attempt is not None and is_looping(
        context.with_dates(attempt), context.wall_unix_s
    )
    return replace(
        view,
        needs_repair=view.needs_repair or is_crashing,
        is_member=True,
        is_primary=role.is_primary if role else None,
    )


def confirm_reports(
    context: PlanningContext,
    key: ServiceKey,
    target: ServiceRevision,
    notes: list[StatusNote],
    slots: Iterable[int],
    after_unix_s: PlannerTime,
) -> bool:
    """Return whether the nodes of these slots have responded after a time; if not, ask them.

    A stalled node reports no exit, so its silence does not show that a task has survived. A late
    response adds to `notes`.
    """
    checks, held = context.observed.node_checks, context.assigned_tasks.get(key, {})
    if checks is None:
        return True
    is_confirmed, silent = True, []
    live = (item for number in slots for item in held.get(number, ()) if not item.task.stop)
    for node_id in {item.node_id for item in live}:
        if context.is_down(node_id) or not context.is_registered(node_id):
            continue
        need, node = (
            ResponseNeed(key, target, node_id, after_unix_s),
            context.node_observation(node_id),
        )
        context.node_needs.add(need)
        if checks.get(need) is not ResponseCheck.RESPONDED or node is None or node.is_catching_up:
            is_confirmed = False
        if checks.get(need) is ResponseCheck.SILENT:
            silent.append(context.node_name(node_id))
    if silent:
        reason = reasons.ConfirmationPending(min(silent))
        if (note := StatusNote(f"{key.project}/{key.service}", reason)) not in notes:
            notes.append(note)
    return is_confirmed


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
    counts_exited: bool,
    has_budget: bool,
) -> SlotRolloutStatus:
    """Return a slot as a rollout sees it.

    Args:
        may_pause: As for `_has_attempt_failed`.
        counts_exited: An old task counts even if it has exited for good.
    """
    live = [item for item in items if not item.task.stop]
    new, old = [], []
    for item in live:
        if not context.matches_revision(item, target):
            if counts_exited or not context.has_reported_final_exit(item):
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
        next(filter(None, map(_describe_failure, failed)), ""),
        any(attempt.state is AttemptState.REJECTED for attempt in failed),
        started_unix_s=min((a.started_unix_s for a in attempts if a.attempt == 1), default=NO_TIME),
        is_routine_restart=bool(failed) and all(map(_is_routine_restart, failed)),
        needs_repair=has_budget
        and not new
        and any(context.observed.is_task_broken(item.task.task_id) for item in live),
        lacks_health_check=any(
            attempt.awaits_ports
            or (attempt.state is AttemptState.RUNNING and attempt.health is Health.NONE)
            for attempt in attempts
        ),
        has_data=any(_has_slot_data(context, item) for item in new),
        is_primary=bool(old) and _is_active_replica(context, live[0]),
    )


def _is_active_replica(context: PlanningContext, item: AssignedTask) -> bool:
    """Return whether a task listens while others stand by; replacing it last saves a failover."""
    verdict = context.snapshot.port_verdicts.get(item.task.slot.service_key)
    attempt = context.latest_attempt(item) if verdict and verdict.has_standbys else None
    return attempt is not None and attempt.ports is not None and attempt.ports.is_server


def _describe_failure(attempt: AttemptReport) -> str:
    """Return why a new task has failed, also if its next attempt is reported already."""
    if attempt.state is AttemptState.COMPLETED and not attempt.next_attempt_unix_s:
        return "it exited with 0; a server must stay in the foreground"
    if attempt.short_runs_s and (attempt.awaits_ports or not attempt.reason):
        return f"it exited after {attempt.short_runs_s[-1]:.0f} s (`dray ps -a` shows why)"
    return attempt.reason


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


def _is_routine_restart(attempt: AttemptReport) -> bool:
    """Return whether a task restarts without a short run, as a worker that frees its memory."""
    is_over = attempt.state in TERMINAL_ATTEMPT_STATES and not attempt.next_attempt_unix_s
    return not (is_over or attempt.short_runs_s or attempt.health is Health.UNHEALTHY)


def gather_canary_inputs(context: PlanningContext, record: ServiceRecord) -> CanaryInputs | None:
    """Return a service's request counts and promotion state; None without canary updates."""
    if record.spec.dray.canary is None or not record.spec.mode.replicas:
        return None
    key = ServiceKey(record.project, record.spec.name)
    old, new = split_request_counts(
        context.observed.request_counts.get(key, {}),
        lambda revision: context.are_revisions_equivalent(key, revision, record.revision),
    )
    project = context.snapshot.projects.get(record.project)
    step = next(
        (
            promotion.step
            for promotion in (project.promotions if project else ())
            if promotion.service == record.spec.name
            and context.are_revisions_equivalent(key, promotion.service_revision, record.revision)
        ),
        0,
    )
    return CanaryInputs(
        old,
        new,
        bool(record.spec.dray.ingress),
        step,
        _collect_canary_task_health(context, record),
    )


def _collect_canary_task_health(
    context: PlanningContext, record: ServiceRecord
) -> CanaryTaskHealth:
    """Return what nodes report of the new tasks that serve, compared with the old ones."""
    key = ServiceKey(record.project, record.spec.name)
    rollout = context.snapshot.rollouts.get(key)
    if rollout is None or rollout.canary is None or not rollout.canary.step:
        return CanaryTaskHealth()
    old_ports: set[int] = set()
    new_ports: list[set[int]] = []
    is_unmeasured = is_healthy = has_replied = False
    for task in (task for tasks in context.assigned_tasks.get(key, {}).values() for task in tasks):
        attempt, usage = context.latest_attempt(task), context.observed.usage.get(task.task.task_id)
        if attempt is None or task.task.stop or not context.is_task_serving(task):
            continue
        revision = task.task.service_revision
        if context.are_revisions_equivalent(key, revision, record.revision):
            is_healthy |= attempt.health is Health.HEALTHY
            has_replied |= usage is not None and usage.has_replied
            if usage is not None and usage.has_listening_ports:
                new_ports.append(set(usage.listening_ports))
            else:
                age_s = context.now_unix_s - attempt.started_unix_s
                is_unmeasured |= age_s < PORT_REPORT_TIMEOUT_S
        elif usage is not None and context.are_revisions_equivalent(
            key, revision, rollout.from_revision
        ):
            old_ports.update(usage.listening_ports)
    needed = _ports_used_by_clients(record.spec, old_ports)
    closed = min((port for ports in new_ports for port in needed - ports), default=0)
    return CanaryTaskHealth(closed, is_unmeasured and bool(needed), is_healthy, has_replied)


def _ports_used_by_clients(spec: ServiceSpec, old_ports: set[int]) -> set[int]:
    """Return the ports that clients use: those of the old tasks that are routed or published.

    Of a service that declares none, every fixed port may be in use by other services.
    """
    declared = {route.port for route in spec.dray.ingress}
    declared |= {port.target for port in spec.ports if port.protocol is PortProtocol.TCP}
    if declared:
        return old_ports & declared
    return {port for port in old_ports if port < _EPHEMERAL_PORT_MIN}


def with_safe_rollback_target(snapshot: Snapshot, rollout: RolloutVerdict) -> RolloutVerdict:
    """Return a rollout that goes back to the last revision that served, if its origin has failed.

    A canary keeps its origin: those tasks get the rest of the traffic.
    """
    if rollout.state is not RolloutState.RUNNING or rollout.canary is not None:
        return rollout
    origin = snapshot.service_revision(rollout.service, rollout.from_revision)
    if origin is None or origin.outcome is not RevisionOutcome.FAILED:
        return rollout
    for number in range(
        rollout.to_revision - 1, max(0, origin.revision - _REVISIONS_SEARCHED_MAX), -1
    ):
        record = snapshot.service_revision(rollout.service, ServiceRevision(number))
        if record is not None and record.outcome is RevisionOutcome.SERVED:
            is_same_kind = record.spec.mode.kind is origin.spec.mode.kind
            return replace(rollout, from_revision=record.revision) if is_same_kind else rollout
    return rollout


def defer_end_of_rollback(
    context: PlanningContext, key: ServiceKey, changes: list[VerdictChange], stops: list[Action]
) -> list[VerdictChange]:
    """Return a plan's changes, without the end of a rollback whose failed tasks are still leaving.

    Commands return when that end is stored. A failed task that stays on purpose, because the
    restored one does not serve either, does not delay it.
    """
    stored = context.snapshot.rollouts.get(key)
    if stored is None or stored.state is not RolloutState.ROLLING_BACK:
        return changes
    ending = {action.task_id for action in stops if isinstance(action, StopTask | ForgetTask)}
    is_leaving = any(
        (item.task.stop or item.task.task_id in ending)
        and not context.matches_revision(item, stored.from_revision)
        for items in context.assigned_tasks.get(key, {}).values()
        for item in items
    )
    return [change for change in changes if not (is_leaving and _ends_rollback(change))]


def _ends_rollback(change: VerdictChange) -> bool:
    verdict = change.verdict if isinstance(change, StoreVerdict) else None
    return isinstance(verdict, RolloutVerdict) and verdict.state is RolloutState.ROLLED_BACK


@dataclass(slots=True)
class RevisionFallback:
    """The slots that return to an earlier revision.

    Attributes:
        failed_tasks: Their failed tasks that end now, because the slot has an earlier task as well.
    """

    revision_by_slot: dict[int, ServiceRevision] = field(default_factory=dict)
    failed_tasks: list[AssignedTask] = field(default_factory=list)

    def without_failed_tasks(
        self, held: Mapping[int, list[AssignedTask]]
    ) -> Mapping[int, list[AssignedTask]]:
        """Return a service's tasks by slot, except for those that end now."""
        if not self.failed_tasks:
            return held
        ending = {item.task.task_id for item in self.failed_tasks}
        return {
            number: [item for item in items if item.task.task_id not in ending]
            for number, items in held.items()
        }


def find_revision_fallback(
    context: PlanningContext,
    key: ServiceKey,
    step: RolloutStep,
    views: Mapping[int, SlotRolloutStatus],
) -> RevisionFallback:
    """Return the slots of a paused update that must not get another task of its target."""
    fallback = RevisionFallback()
    if step.verdict is None or step.verdict.state is not RolloutState.PAUSED:
        return fallback
    live = {
        number: [item for item in items if not item.task.stop]
        for number, items in context.assigned_tasks.get(key, {}).items()
        if number in views
    }
    earlier = (
        item.task.service_revision
        for items in live.values()
        for item in items
        if context.is_task_serving(item)
        and not context.matches_revision(item, step.target_service_revision)
    )
    serving = max(earlier, default=None)
    failed_slots = frozenset(step.verdict.failed_slots)
    for number, items in live.items():
        view = views[number]
        revision = view.old_revision or (serving if number in failed_slots else None)
        new = [
            item for item in items if context.matches_revision(item, step.target_service_revision)
        ]
        if revision is None or view.is_new_task_healthy or not new:
            continue
        is_known = context.snapshot.service_revision(key, revision) is not None
        if is_known and any(must_leave_node(context, item) for item in items):
            fallback.revision_by_slot[number] = revision
            fallback.failed_tasks += new if view.old_revision is not None else ()
    return fallback
