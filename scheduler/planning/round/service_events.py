"""Generates cluster events for task failures, updates, failed jobs, volumes and autoscaling.

It covers tasks that failed, are in a crash loop, were rejected by the engine, or cannot pull their
image; updates that were paused or rolled back; and failed jobs. Each event includes the node's
message, which ends with the log tail. So that a crash loop does not drown out other events, tasks
of one service with the same problem share one event, repeated with exponential backoff.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from dray.cluster.crash_loops import CRASH_LOOP_MIN_RUNS
from dray.model import (
    JOB_KINDS,
    AttemptState,
    EventKind,
    EventLevel,
    Health,
    ServiceKey,
    SlotKey,
)
from dray.names import TaskId, slot_name
from dray.scheduler.planning.reconcile import service_display_name
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name, volume_display_name
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.scheduler.store.core.records import RolloutVerdict, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys
from dray.utils.backoff import Backoff
from dray.utils.sharded_map import changed_keys
from dray.views import RolloutState

NEWS_AGE_MAX_S: Final = 60.0  # an earlier leader has reported a restart that is older
# Before the same problem of a service is reported again.
REPEAT_BACKOFF: Final = Backoff(first_s=30.0, max_s=3_600.0)
TRACKED_FAILURES_MAX: Final = 10_000  # the oldest are dropped
_NO_REPORTS: Mapping[TaskId, ObservedAttempt] = {}


class _TaskProblem(enum.Enum):
    """The kinds of task problem; the value is the event's reason."""

    FAILED = "task failed"
    REJECTED = "task refused"
    IMAGE_PULL_FAILED = "image not pulled"
    UNHEALTHY = "task unhealthy"
    CRASH_LOOP = "crash loop"
    INTERRUPTED = "task interrupted"
    ASLEEP = "task asleep"
    STOPPED = "task stopped"


_PHRASE_BY_PROBLEM: Final[Mapping[_TaskProblem, str]] = {
    _TaskProblem.FAILED: "failed",
    _TaskProblem.REJECTED: "was rejected by the Docker Engine",
    _TaskProblem.IMAGE_PULL_FAILED: "cannot pull its image",
    _TaskProblem.UNHEALTHY: "is unhealthy",
    _TaskProblem.CRASH_LOOP: "is in a crash loop",
    _TaskProblem.INTERRUPTED: "was restarted",
    _TaskProblem.ASLEEP: "was stopped",
    _TaskProblem.STOPPED: "was stopped with Docker",
}


@dataclass(frozen=True, slots=True)
class _LastReport:
    """When a problem was last reported (monotonic clock), and the delay before the next report."""

    at_s: float
    backoff_s: float


class TaskFailureEvents:
    """Turns task problems into rate-limited events, during one leader term."""

    def __init__(self) -> None:
        """Start with no history, so that problems in nodes' first reports are reported too."""
        self._previous_attempts: Mapping[TaskId, ObservedAttempt] = _NO_REPORTS
        self._last_report_by_problem: dict[tuple[ServiceKey, _TaskProblem], _LastReport] = {}

    def collect_new_events(
        self,
        attempts: Mapping[TaskId, ObservedAttempt],
        slot_of: Callable[[TaskId], SlotKey | None],
        now_s: float,
        now_unix_s: PlannerTime = NO_TIME,
    ) -> Iterator[EventDraft]:
        """Yield events for the problems that appeared since the last call.

        Args:
            attempts: The newest attempts, as nodes reported them.
            slot_of: Returns the slot of a task; None: it is no longer assigned.
            now_s: Monotonic clock.
        """
        before, self._previous_attempts = self._previous_attempts, attempts
        grouped: dict[tuple[ServiceKey, _TaskProblem], list[tuple[SlotKey, ObservedAttempt]]] = {}
        for task_id in changed_keys(before, attempts):
            report = attempts.get(task_id)
            if report is None:
                continue
            for kind in _problems_of(report):
                if _was_in_previous_report(before.get(task_id), report, kind):
                    continue
                is_old = task_id not in before and now_unix_s - report.since_unix_s > NEWS_AGE_MAX_S
                if kind is _TaskProblem.INTERRUPTED and is_old:
                    continue
                if (slot := slot_of(task_id)) is not None:
                    grouped.setdefault((slot.service_key, kind), []).append((slot, report))
        for (service, kind), members in grouped.items():
            # dray's own stops are all recorded; a lease takes seconds to run out, so they are few.
            if kind is _TaskProblem.INTERRUPTED or self._claim_report_if_due(service, kind, now_s):
                yield _task_problem_event(kind, members)

    def _claim_report_if_due(self, service: ServiceKey, kind: _TaskProblem, now_s: float) -> bool:
        """Return whether a problem should be reported now, and if so record that it was."""
        last = self._last_report_by_problem.pop((service, kind), None)
        if last is None or now_s >= last.at_s + 2 * REPEAT_BACKOFF.max_s:
            fresh = _LastReport(now_s, REPEAT_BACKOFF.first_s)
        elif now_s >= last.at_s + last.backoff_s:
            fresh = _LastReport(now_s, REPEAT_BACKOFF.step_after_s(last.backoff_s))
        else:
            self._last_report_by_problem[service, kind] = last
            return False
        while len(self._last_report_by_problem) >= TRACKED_FAILURES_MAX:
            del self._last_report_by_problem[next(iter(self._last_report_by_problem))]
        self._last_report_by_problem[service, kind] = fresh
        return True


def _problems_of(report: ObservedAttempt) -> tuple[_TaskProblem, ...]:
    """Return a task's problems; a crash loop is reported when one of its containers exits."""
    kind = _problem_from_state(report)
    kinds: tuple[_TaskProblem, ...] = () if kind is None else (kind,)
    if report.interruption and report.state is AttemptState.RUNNING:
        kinds += (_TaskProblem.INTERRUPTED,)
    is_loop = len(report.short_runs_s) >= CRASH_LOOP_MIN_RUNS and report.next_attempt_unix_s > 0
    return (*kinds, _TaskProblem.CRASH_LOOP) if is_loop else kinds


def _problem_from_state(report: ObservedAttempt) -> _TaskProblem | None:
    """Return the problem that a task's state indicates, or None."""
    match report.state:
        case AttemptState.FAILED:
            return _TaskProblem.STOPPED if report.is_stopped_by_user else _TaskProblem.FAILED
        case AttemptState.COMPLETED if report.is_asleep:
            return _TaskProblem.ASLEEP
        case AttemptState.REJECTED:
            return _TaskProblem.REJECTED
        case AttemptState.PULLING if report.reason:
            return _TaskProblem.IMAGE_PULL_FAILED
        case AttemptState.RUNNING if report.health is Health.UNHEALTHY:
            return _TaskProblem.UNHEALTHY
        case _:
            return None


def _was_in_previous_report(
    last: ObservedAttempt | None, now: ObservedAttempt, kind: _TaskProblem
) -> bool:
    """Return whether the previous report had the same problem in the same attempt."""
    return last is not None and last.attempt == now.attempt and kind in _problems_of(last)


def _task_problem_event(
    kind: _TaskProblem, members: list[tuple[SlotKey, ObservedAttempt]]
) -> EventDraft:
    """Return one event for the tasks of a service that have the same problem."""
    slot, report = min(members, key=lambda member: member[0])
    subject = f"{slot.project}/{slot_name(slot.service, slot.slot)}"
    more = f" and {len(members) - 1} more" if len(members) > 1 else ""
    again = f" at attempt {report.attempt}" if report.attempt > 1 else ""
    code = "" if report.exit_code is None else f"exit code {report.exit_code}"
    detail = report.reason if code in report.reason else f"{code}: {report.reason}".strip(": ")
    detail = detail.removeprefix("it failed with ")
    detail = report.interruption if kind is _TaskProblem.INTERRUPTED else detail
    if kind is _TaskProblem.STOPPED:
        detail = "`docker start` or `dray start` starts it"
    message = f"{subject}{more} {_PHRASE_BY_PROBLEM[kind]}{again}" + (
        f": {detail}" if detail else ""
    )
    fields = (("attempt", str(report.attempt)), ("task_id", report.task_id))
    level = EventLevel.INFO if kind is _TaskProblem.ASLEEP else EventLevel.WARNING
    return EventDraft(EventKind.TASK, level, subject, message, kind.value, fields)


def verdict_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield events of updates that ended, failed jobs, scaled services and replaced volumes."""
    yield from scaling_events(before, after)
    yield from volume_events(before, after)
    for key in sorted(differing_keys(before.rollouts, after.rollouts)):
        known, rollout = before.rollouts.get(key), after.rollouts.get(key)
        if rollout is not None and (known is None or known.state is not rollout.state):
            yield from _rollout_event(rollout)
        if rollout is not None and _canary_traffic_share(rollout) not in (
            None,
            _canary_traffic_share(known),
        ):
            subject = service_display_name(rollout.service)
            share = f"gets {_canary_traffic_share(rollout)} % of the traffic"
            message = f"revision {rollout.to_revision} of {subject} {share}"
            yield EventDraft(EventKind.ROLLOUT, EventLevel.INFO, subject, message, "traffic moved")
    for slot in sorted(differing_keys(before.job_verdicts, after.job_verdicts)):
        verdict = after.job_verdicts.get(slot)
        record = after.services.get(slot.service_key)
        if verdict is None or not verdict.exit_code or (record and record.spec.dray.run):
            continue  # `round.events` covers job runs
        if record and record.spec.mode.kind not in JOB_KINDS:
            continue  # the failure of its task is reported
        subject = f"{slot.project}/{slot_name(slot.service, slot.slot)}"
        detail = verdict.reason or f"exit code {verdict.exit_code}"
        message = f"job {subject} has failed: {detail}"
        yield EventDraft(EventKind.JOB, EventLevel.WARNING, subject, message, "job failed")


def _canary_traffic_share(rollout: RolloutVerdict | None) -> int | None:
    """Return the new revision's share of traffic in a running canary update, or None."""
    if rollout is None or rollout.canary is None or rollout.state is not RolloutState.RUNNING:
        return None
    return rollout.canary.traffic_percent


def _rollout_event(rollout: RolloutVerdict) -> Iterator[EventDraft]:
    subject = service_display_name(rollout.service)
    update = f"the update of {subject} to revision {rollout.to_revision}"
    back = "is being rolled back"
    event = {
        RolloutState.PAUSED: (f"{update} was stopped", EventLevel.WARNING, "update stopped"),
        RolloutState.ROLLING_BACK: (f"{update} {back}", EventLevel.WARNING, "reverted"),
        RolloutState.ROLLED_BACK: (
            f"{subject} runs revision {rollout.from_revision} again",
            EventLevel.INFO,
            "rolled back",
        ),
        RolloutState.COMPLETED: (f"{update} is complete", EventLevel.INFO, "update complete"),
    }.get(rollout.state)
    if event is not None:
        message, level, reason = event
        text = f"{message}: {rollout.message}" if rollout.message else message
        yield EventDraft(EventKind.ROLLOUT, level, subject, text, reason)


def volume_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield events of volumes that start empty, use another copy, or were given up."""
    for key in sorted(differing_keys(before.volume_pins, after.volume_pins)):
        old, new = before.volume_pins.get(key), after.volume_pins.get(key)
        if old is None or new is None or not old.generation:  # 0: a placeholder
            continue
        change = _describe_pin_change(
            old, new, pinned_node_name(before, old), pinned_node_name(after, new)
        )
        if change is not None:
            level, reason, text = change
            label = volume_display_name(after, new)
            yield EventDraft(EventKind.VOLUME, level, label, f"volume {label} {text}", reason)


def _describe_pin_change(
    old: VolumePin, new: VolumePin, old_node: str, new_node: str
) -> tuple[EventLevel, str, str] | None:
    """Return the level, the reason and the text of a change; None: it is not worth an event."""
    if new.generation > old.generation:
        is_removed_by_user = new.node_id == old.node_id and old.is_made and not new.is_made
        if (
            old.is_forgotten
            or is_removed_by_user
            or (new.replication and new.replication.promotions)
        ):
            return None  # its event was stored with it
        left = "was removed" if old.is_removed else "is stale now"
        previous = f"its copy on {old_node} {left}"
        if not new.is_made:
            text = f"starts empty on {new_node}; {previous}"
            return EventLevel.WARNING, "volume starts empty", text
        if any(copy.node_id == new.node_id for copy in old.stale_copies):
            text = f"goes back to the older copy on {new_node}; {previous}"
            return EventLevel.WARNING, "volume recovered", text
        return EventLevel.INFO, "volume moved", f"is on {new_node} now; {previous}"
    if new.is_given_up and not old.is_given_up:
        return EventLevel.WARNING, "volume given up", f"on {old_node} was given up"
    if old.is_given_up and not new.is_given_up and not new.is_removed:
        return EventLevel.INFO, "volume kept", f"keeps its data on {new_node} after all"
    return None


def scaling_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield an event for each service that was scaled automatically between two snapshots."""
    for key in sorted(differing_keys(before.scalings, after.scalings)):
        verdict, old = after.scalings.get(key), before.services.get(key)
        if verdict is None or old is None or old.spec.mode.replicas == verdict.replicas:
            continue
        subject = service_display_name(key)
        counts = f"from {old.spec.mode.replicas} to {verdict.replicas} replicas"
        message = f"service {subject} was scaled {counts}: {verdict.reason}"
        yield EventDraft(
            EventKind.SERVICE, EventLevel.INFO, subject, message, "service scaled automatically"
        )
