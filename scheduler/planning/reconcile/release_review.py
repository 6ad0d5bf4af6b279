"""Measures a running update against the old release: its error rate, and its harm to old tasks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.data.databases import is_store
from dray.model import (
    JOB_KINDS,
    AttemptState,
    FailureAction,
    Health,
    ServiceKey,
)
from dray.scheduler.planning.reconcile.inputs.observed import is_attempt_ready
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.members import has_elapsed
from dray.scheduler.planning.reconcile.update_order import get_listening_ports
from dray.scheduler.planning.rollout import RolloutStep, SlotRolloutStatus
from dray.scheduler.planning.rollout.canary import POLL_INTERVAL_S
from dray.scheduler.planning.rollout.error_rates import (
    RevisionTraffic,
    advance_comparison,
    advance_hang_check,
    begin_comparison,
    split_request_counts,
)
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.records import RolloutVerdict
from dray.views import RolloutState

SLOW_START_S: Final = 5.0  # from then on, nodes watch whether the old tasks answer
DEADLOCK_TIMEOUT_S: Final = 40.0  # after the new task's start
_STEADY_UPTIME_S: Final = 600.0  # a task that has crashed more recently may do so again by itself
_BUSY_CPU_MILLIS: Final = 200  # a task that waits for a lock uses less
_REPORT_DELAY_S: Final = 1.0  # by which the times of two reports may be off
_BACKLOG_MAX_S: Final = 30.0  # under load, the first blocked request came before its blocker
_ORDER_HINT: Final = "if they cannot run together, set `order: stop-first` in deploy.update_config"
_SUSPICION: Final = "its requests may fail or hang; waits to compare it with the old revision"


@dataclass(frozen=True, slots=True)
class ReleaseReview:
    """A rollout and its slots, with the failures that only the old release shows.

    Attributes:
        is_pending: The new revision must not count as proven yet.
        awaits: Why no more tasks may be replaced; empty: they may.
        has_failed_requests: The comparison has failed the new revision.
    """

    verdict: RolloutVerdict | None
    slots: Mapping[int, SlotRolloutStatus]
    is_pending: bool = False
    awaits: str = ""
    has_failed_requests: bool = False


def record_old_release(
    context: PlanningContext, stored: RolloutVerdict | None, step: RolloutStep
) -> RolloutStep:
    """Return a step; if it begins a rollout, with the state of the old release before it."""
    verdict = step.verdict
    if verdict is None or not _is_reviewed(context, verdict) or _is_reviewed(context, stored):
        return step
    key = verdict.service
    was_steady = key in context.snapshot.port_verdicts and all(
        is_attempt_ready(attempt)
        and (attempt.attempt == 1 or context.now_unix_s - attempt.started_unix_s > _STEADY_UPTIME_S)
        for attempt in _list_attempts(context, key)
    )
    is_compared = was_steady or _has_routes(context, key)
    is_compared &= not context.snapshot.services[key].skips_comparison
    comparison = begin_comparison(_count_requests(context, verdict)) if is_compared else None
    return replace(step, verdict=replace(verdict, was_steady=was_steady, comparison=comparison))


def review_release(
    context: PlanningContext, verdict: RolloutVerdict | None, slots: Mapping[int, SlotRolloutStatus]
) -> ReleaseReview:
    """Return the inputs of a rollout's next step."""
    if verdict is None or not _is_reviewed(context, verdict):
        return ReleaseReview(verdict, slots)
    for number, old, new in _list_overlaps(context, verdict):
        if number in slots and (harm := _describe_harm(context, verdict.service, old, new)):
            reason = f"the old container {harm} while the new one started; {_ORDER_HINT}"
            return _fail_release(replace(verdict, has_conflict=True), slots, [number], reason)
    if verdict.comparison is None:
        return ReleaseReview(verdict, slots)
    traffic = _count_requests(context, verdict)
    has_routes = _has_routes(context, verdict.service)
    advance = advance_comparison if has_routes else advance_hang_check
    step = advance(verdict.comparison, traffic, context.now_unix_s)
    is_suspected = bool(step.comparison.suspected_unix_s)
    # Only one of a slot's two tasks gets traffic, unless a share says otherwise.
    is_one_shared_slot = len(slots) == 1 and traffic.is_old_serving
    percent = (50 if is_suspected else 100) if is_one_shared_slot else 0
    verdict = replace(verdict, comparison=replace(step.comparison, percent=percent))
    if step.is_pending:
        context.request_wakeup_at(context.now_unix_s + POLL_INTERVAL_S)
    if not step.failure:
        return ReleaseReview(verdict, slots, step.is_pending, _SUSPICION if is_suspected else "")
    since_unix_s = step.comparison.sampled_unix_s or step.comparison.suspected_unix_s
    has_old_traffic = has_routes and traffic.is_old_serving
    if not has_old_traffic and _has_dependency_failed(context, verdict.service, since_unix_s):
        return ReleaseReview(replace(verdict, comparison=None), slots)
    updated = [number for number, view in slots.items() if view.has_new_task]
    return replace(_fail_release(verdict, slots, updated, step.failure), has_failed_requests=True)


def drop_unproven_suspicion(review: ReleaseReview, step: RolloutStep) -> RolloutStep:
    """Return a step; if it pauses an update for another cause, without the comparison."""
    before, after = review.verdict, step.verdict
    if before is None or after is None or review.has_failed_requests:
        return step
    is_pausing = after.state is RolloutState.PAUSED and before.state is RolloutState.RUNNING
    return replace(step, verdict=replace(after, comparison=None)) if is_pausing else step


def has_slow_successor(context: PlanningContext, key: ServiceKey) -> bool:
    """Return whether a new task has been starting for a while beside the old one."""
    verdict = context.snapshot.rollouts.get(key)
    if verdict is None or not _is_reviewed(context, verdict):
        return False
    return any(
        _is_starting(new) and has_elapsed(context, new.started_unix_s, SLOW_START_S)
        for _, _, new in _list_overlaps(context, verdict)
    )


def awaits_responses(context: PlanningContext, key: ServiceKey) -> bool:
    """Return whether a new release has answered no request yet, or is under suspicion."""
    verdict = context.snapshot.rollouts.get(key)
    if verdict is None or verdict.comparison is None or not _is_reviewed(context, verdict):
        return False
    has_answered = _count_requests(context, verdict).new.requests > verdict.comparison.new_requests
    return bool(verdict.comparison.suspected_unix_s) or not has_answered


def _has_routes(context: PlanningContext, key: ServiceKey) -> bool:
    return bool(context.snapshot.services[key].spec.dray.ingress)


def _is_reviewed(context: PlanningContext, verdict: RolloutVerdict | None) -> bool:
    if verdict is None or verdict.state is not RolloutState.RUNNING or verdict.canary is not None:
        return False
    record = context.snapshot.services[verdict.service]
    ignores_failures = record.spec.update.failure_action is FailureAction.CONTINUE
    return verdict.to_revision == record.revision and not ignores_failures


def _fail_release(
    verdict: RolloutVerdict, slots: Mapping[int, SlotRolloutStatus], failed: list[int], reason: str
) -> ReleaseReview:
    views = {n: replace(slots[n], has_failed=True, failure_reason=reason) for n in failed}
    verdict = replace(verdict, failed_slots=tuple(sorted({*verdict.failed_slots, *failed})))
    return ReleaseReview(verdict, {**slots, **views})


def _count_requests(context: PlanningContext, verdict: RolloutVerdict) -> RevisionTraffic:
    key, target = verdict.service, verdict.to_revision
    counts = context.observed.request_counts.get(key, {})
    _, old = split_request_counts(
        counts, lambda number: context.are_revisions_equivalent(key, number, verdict.from_revision)
    )
    _, new = split_request_counts(
        counts, lambda number: context.are_revisions_equivalent(key, number, target)
    )
    settled = (batch.settled_unix_s for batch in verdict.batches if batch.settled_unix_s)
    is_old_serving, old_unanswered, new_unanswered, new_queued = False, 0, 0, 0
    slots = context.assigned_tasks.get(key, {}).values()
    for item in (item for items in slots for item in items if not item.task.stop):
        attempt = context.latest_attempt(item)
        unanswered = attempt.ports.unanswered if attempt and attempt.ports else 0
        if context.matches_revision(item, target):
            new_unanswered += unanswered
            new_queued += attempt.ports.queued if attempt and attempt.ports else 0
        else:
            old_unanswered += unanswered
            is_old_serving = is_old_serving or context.is_task_serving(item)
    served_s = context.now_unix_s - min(settled, default=context.now_unix_s)
    return RevisionTraffic(
        old, new, served_s, is_old_serving, old_unanswered, new_unanswered, new_queued
    )


def _list_overlaps(
    context: PlanningContext, verdict: RolloutVerdict
) -> Iterator[tuple[int, ObservedAttempt, ObservedAttempt]]:
    """Yield each slot whose new task has started beside an old one that ran well until then."""
    slots = context.assigned_tasks.get(verdict.service, {}) if verdict.was_steady else {}
    for number, items in slots.items():
        attempt_by_is_new = {
            context.matches_revision(item, verdict.to_revision): context.latest_attempt(item)
            for item in items
            if len(items) > 1 and not (item.task.stop or context.is_down(item.node_id))
        }
        old, new = attempt_by_is_new.get(False), attempt_by_is_new.get(True)
        if old is not None and new is not None and new.started_unix_s:
            yield number, old, new


def _describe_harm(
    context: PlanningContext, key: ServiceKey, old: ObservedAttempt, new: ObservedAttempt
) -> str:
    """Return what has happened to an old task since its successor started; empty: nothing."""
    if is_attempt_ready(new) and new.attempt == 1:
        return ""  # the old release may be unable to run on a schema that the new one has migrated
    since_unix_s = new.started_unix_s - _REPORT_DELAY_S
    has_exited = old.state in (AttemptState.FAILED, AttemptState.COMPLETED) and not old.is_asleep
    has_crashed = (
        (has_exited or old.restarts_total > 0)
        and old.since_unix_s >= since_unix_s
        and not old.interruption
    )
    if old.ports is not None and old.ports.stalled_after_s:
        stalled_unix_s = old.started_unix_s + old.ports.stalled_after_s
        is_silent = stalled_unix_s >= since_unix_s - _BACKLOG_MAX_S
    else:
        is_silent = old.health is Health.UNHEALTHY or old.awaits_ports
    if not (has_crashed or is_silent) or _has_dependency_failed(context, key, new.started_unix_s):
        return ""
    if has_crashed:
        return "exited"
    context.request_wakeup_at(context.now_unix_s + POLL_INTERVAL_S)  # usage triggers no round
    usages = (context.observed.usage.get(attempt.task_id) for attempt in (old, new))
    is_either_busy = any(usage and usage.cpu_millis >= _BUSY_CPU_MILLIS for usage in usages)
    is_overdue = _is_starting(new) and has_elapsed(context, new.started_unix_s, DEADLOCK_TIMEOUT_S)
    has_new_failed = new.health is Health.UNHEALTHY or new.state is AttemptState.FAILED
    return "stopped answering" if has_new_failed or (is_overdue and not is_either_busy) else ""


def _is_starting(attempt: ObservedAttempt) -> bool:
    return attempt.state is AttemptState.RUNNING and attempt.health is Health.STARTING


def _has_dependency_failed(
    context: PlanningContext, key: ServiceKey, since_unix_s: PlannerTime
) -> bool:
    """Return whether one of its `depends_on` or its project's stores is down, or has restarted."""
    named = {entry.service for entry in context.snapshot.services[key].spec.depends_on}
    for other, record in context.snapshot.services.items():
        if other.project != key.project or other == key or record.spec.mode.kind in JOB_KINDS:
            continue
        if other.service not in named and not is_store(
            record.spec.task.container, get_listening_ports(context.snapshot, other)
        ):
            continue
        if record.spec.is_stopped:
            return True
        for items in context.assigned_tasks.get(other, {}).values():
            attempts = [(item, context.latest_attempt(item)) for item in items]
            if not any(
                attempt.state is AttemptState.COMPLETED
                or (context.is_task_serving(item) and attempt.started_unix_s < since_unix_s)
                for item, attempt in attempts
                if attempt is not None
            ):
                return True
    return False


def _list_attempts(context: PlanningContext, key: ServiceKey) -> Iterator[ObservedAttempt]:
    for items in context.assigned_tasks.get(key, {}).values():
        yield from filter(None, (context.latest_attempt(i) for i in items if not i.task.stop))
