"""Makes events of failures that nodes reported, and of updates and jobs that failed.

A task that failed, is in a crash loop, was refused by its engine, or cannot get its image; an
update that was stopped or rolled back; a job that has failed. Each event contains the node's
message, which ends in the last output of what failed. So that a crash loop does not hide other
events, tasks of one service with the same trouble are reported together, and again only after
pauses that double.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from dray.crash_loops import LOOP_RUNS
from dray.model import (
    AttemptReport,
    AttemptState,
    EventKind,
    EventLevel,
    Health,
    ServiceKey,
    SlotKey,
)
from dray.names import TaskId, slot_name
from dray.scheduler.api.core.events import EventDraft
from dray.scheduler.planning.reconcile import subject_of
from dray.scheduler.planning.round.volume_events import volume_events
from dray.scheduler.planning.scaling.events import scaling_events
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.snapshot import Snapshot, differing
from dray.sharded_map import changed_keys
from dray.views import RolloutState

__all__ = ["AGAIN_FIRST_S", "AGAIN_MAX_S", "TaskTroubles", "verdict_events"]

AGAIN_FIRST_S: Final = 30.0  # first pause before the same trouble of a service is reported again
AGAIN_MAX_S: Final = 3_600.0  # longest such pause
KEPT_MAX: Final = 10_000  # troubles that are remembered; the oldest are dropped
_NOBODY: Mapping[TaskId, AttemptReport] = {}


class _Kind(enum.Enum):
    """The kinds of trouble; the value is the event's constant phrase."""

    FAILED = "task failed"
    REJECTED = "task refused"
    IMAGE = "image not pulled"
    UNHEALTHY = "task unhealthy"
    CRASH_LOOP = "crash loop"


_SAID: Final[Mapping[_Kind, str]] = {
    _Kind.FAILED: "failed",
    _Kind.REJECTED: "was refused by the engine",
    _Kind.IMAGE: "has no image yet",
    _Kind.UNHEALTHY: "is unhealthy",
    _Kind.CRASH_LOOP: "is in a crash loop",
}


@dataclass(frozen=True, slots=True)
class _Told:
    """When a trouble was last reported (monotonic clock), and the pause before the next time."""

    at_s: float
    pause_s: float


class TaskTroubles:
    """The troubles of one term that were reported."""

    def __init__(self) -> None:
        """Start with none: troubles in nodes' first reports are reported as well."""
        self._before: Mapping[TaskId, AttemptReport] = _NOBODY
        self._told: dict[tuple[ServiceKey, _Kind], _Told] = {}

    def events(
        self,
        attempts: Mapping[TaskId, AttemptReport],
        slot_of: Callable[[TaskId], SlotKey | None],
        now_s: float,
    ) -> Iterator[EventDraft]:
        """Yield events of troubles since the last call.

        Args:
            attempts: The newest attempts, as nodes reported them.
            slot_of: Returns the slot of a task; None: it is no longer assigned.
            now_s: Monotonic clock.
        """
        before, self._before = self._before, attempts
        found: dict[tuple[ServiceKey, _Kind], list[tuple[SlotKey, AttemptReport]]] = {}
        for task_id in changed_keys(before, attempts):
            report = attempts.get(task_id)
            if report is None:
                continue
            for kind in _kinds(report):
                if _is_known(before.get(task_id), report, kind):
                    continue
                if (slot := slot_of(task_id)) is not None:
                    found.setdefault((slot.service_key, kind), []).append((slot, report))
        for (service, kind), members in found.items():
            if self._is_due(service, kind, now_s):
                yield _event(kind, members)

    def _is_due(self, service: ServiceKey, kind: _Kind, now_s: float) -> bool:
        """Return whether a trouble is to be reported now, and note that it is."""
        told = self._told.pop((service, kind), None)
        if told is None or now_s >= told.at_s + 2 * AGAIN_MAX_S:
            fresh = _Told(now_s, AGAIN_FIRST_S)
        elif now_s >= told.at_s + told.pause_s:
            fresh = _Told(now_s, min(2 * told.pause_s, AGAIN_MAX_S))
        else:
            self._told[service, kind] = told
            return False
        while len(self._told) >= KEPT_MAX:
            del self._told[next(iter(self._told))]
        self._told[service, kind] = fresh
        return True


def _kinds(report: AttemptReport) -> tuple[_Kind, ...]:
    """Return the troubles of a task; a crash loop is reported when one of its containers ends."""
    kind = _kind(report)
    kinds = () if kind is None else (kind,)
    is_loop = len(report.short_runs_s) >= LOOP_RUNS and report.next_attempt_unix_s > 0
    return (*kinds, _Kind.CRASH_LOOP) if is_loop else kinds


def _kind(report: AttemptReport) -> _Kind | None:
    """Return the trouble of a task, or None."""
    match report.state:
        case AttemptState.FAILED:
            return _Kind.FAILED
        case AttemptState.REJECTED:
            return _Kind.REJECTED
        case AttemptState.PULLING if report.reason:
            return _Kind.IMAGE
        case AttemptState.RUNNING if report.health is Health.UNHEALTHY:
            return _Kind.UNHEALTHY
        case _:
            return None


def _is_known(last: AttemptReport | None, now: AttemptReport, kind: _Kind) -> bool:
    """Return whether the last report had the same trouble of the same attempt."""
    return last is not None and last.attempt == now.attempt and kind in _kinds(last)


def _event(kind: _Kind, members: list[tuple[SlotKey, AttemptReport]]) -> EventDraft:
    """Return one event for the tasks of a service that have the same trouble."""
    slot, report = min(members, key=lambda member: member[0])
    subject = f"{slot.project}/{slot_name(slot.service, slot.slot)}"
    more = f" and {len(members) - 1} more" if len(members) > 1 else ""
    again = f" at attempt {report.attempt}" if report.attempt > 1 else ""
    code = "" if report.exit_code is None else f"exit code {report.exit_code}"
    words = report.reason if code in report.reason else f"{code}: {report.reason}".strip(": ")
    message = f"{subject}{more} {_SAID[kind]}{again}" + (f": {words}" if words else "")
    fields = (("attempt", str(report.attempt)), ("task_id", report.task_id))
    return EventDraft(EventKind.TASK, EventLevel.WARNING, subject, message, kind.value, fields)


def verdict_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield events of updates that ended, failed jobs, scaled services and replaced volumes."""
    yield from scaling_events(before, after)
    yield from volume_events(before, after)
    for key in sorted(differing(before.rollouts, after.rollouts)):
        known, rollout = before.rollouts.get(key), after.rollouts.get(key)
        if rollout is not None and (known is None or known.state is not rollout.state):
            yield from _rollout_event(rollout)
        if rollout is not None and _share(rollout) not in (None, _share(known)):
            subject = subject_of(rollout.service)
            share = f"gets {_share(rollout)} % of the traffic"
            message = f"revision {rollout.to_revision} of {subject} {share}"
            yield EventDraft(EventKind.ROLLOUT, EventLevel.INFO, subject, message, "traffic moved")
    for slot in sorted(differing(before.job_verdicts, after.job_verdicts)):
        verdict = after.job_verdicts.get(slot)
        record = after.services.get(slot.service_key)
        if verdict is None or not verdict.exit_code or (record and record.spec.dray.run):
            continue  # `run_events` tells of runs
        subject = f"{slot.project}/{slot_name(slot.service, slot.slot)}"
        words = verdict.reason or f"exit code {verdict.exit_code}"
        message = f"job {subject} has failed: {words}"
        yield EventDraft(EventKind.JOB, EventLevel.WARNING, subject, message, "job failed")


def _share(rollout: RolloutVerdict | None) -> int | None:
    """Return what a canary update gives the new revision; None: there is none."""
    if rollout is None or rollout.canary is None or rollout.state is not RolloutState.RUNNING:
        return None
    return rollout.canary.share


def _rollout_event(rollout: RolloutVerdict) -> Iterator[EventDraft]:
    subject = subject_of(rollout.service)
    update = f"the update of {subject} to revision {rollout.to_revision}"
    back = "is being rolled back"
    told = {
        RolloutState.PAUSED: (f"{update} was stopped", EventLevel.WARNING, "update stopped"),
        RolloutState.ROLLING_BACK: (f"{update} {back}", EventLevel.WARNING, "reverted"),
        RolloutState.ROLLED_BACK: (
            f"{subject} runs revision {rollout.from_revision} again",
            EventLevel.INFO,
            "rolled back",
        ),
        RolloutState.COMPLETED: (f"{update} is complete", EventLevel.INFO, "update complete"),
    }.get(rollout.state)
    if told is not None:
        message, level, reason = told
        words = f"{message}: {rollout.message}" if rollout.message else message
        yield EventDraft(EventKind.ROLLOUT, level, subject, words, reason)
