"""Troubles of tasks become events, and a crash loop does not hide others."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    ASLEEP_UNTIL_UNIX_S,
    AttemptReport,
    AttemptState,
    EventKind,
    EventLevel,
    Health,
    ServiceRevision,
    SlotKey,
)
from dray.names import TaskId
from dray.scheduler.planning.round.service_events import TaskFailureEvents, verdict_events
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.records import JobVerdict, RolloutVerdict
from dray.views import RolloutState
from tests.support.builders import a_key, a_slot, a_snapshot, task_id

SLOTS: dict[TaskId, SlotKey] = {task_id(number): a_slot(number) for number in range(1, 101)}


def a_report(number: int, state: AttemptState, attempt: int = 1, **more: object) -> AttemptReport:
    """Return what a node says of a task."""
    return AttemptReport(task_id(number), attempt, state, **more)  # type: ignore[arg-type]


def told(
    troubles: TaskFailureEvents, *reports: AttemptReport, now_s: float = 0.0
) -> list[EventDraft]:
    """Return the events of a round in which these are the newest attempts."""
    return list(
        troubles.collect_new_events({each.task_id: each for each in reports}, SLOTS.get, now_s)
    )


@pytest.mark.parametrize(
    ("report", "message"),
    [
        (
            a_report(1, AttemptState.FAILED, exit_code=3, reason="exit code 3: no such table"),
            "shop/web.1 failed: exit code 3: no such table",
        ),
        (
            a_report(1, AttemptState.FAILED, 2, exit_code=137, reason="killed"),
            "shop/web.1 failed at attempt 2: exit code 137: killed",
        ),
        (
            a_report(1, AttemptState.REJECTED, reason="no such runtime"),
            "shop/web.1 was rejected by the Docker Engine: no such runtime",
        ),
        (
            a_report(1, AttemptState.PULLING, reason="manifest unknown"),
            "shop/web.1 cannot pull its image: manifest unknown",
        ),
        (
            a_report(1, AttemptState.RUNNING, health=Health.UNHEALTHY, reason="502"),
            "shop/web.1 is unhealthy: 502",
        ),
        (
            a_report(1, AttemptState.RUNNING, 2, interruption="its singleton lease expired"),
            "shop/web.1 was restarted at attempt 2: its singleton lease expired",
        ),
    ],
)
def test_a_task_failure_gives_one_event(report: AttemptReport, message: str) -> None:
    """With the node's words; the same report in the next round is no news."""
    troubles = TaskFailureEvents()
    [event] = told(troubles, report)
    assert (event.message, event.level, event.subject) == (
        message,
        EventLevel.WARNING,
        "shop/web.1",
    )
    assert told(troubles, replace(report), now_s=1e6) == []


def test_healthy_pulling_and_stopping_tasks_give_no_event() -> None:
    """Neither is a pull that goes on, nor a task that was told to stop."""
    states = (AttemptState.RUNNING, AttemptState.PULLING, AttemptState.STOPPED)
    assert (
        told(TaskFailureEvents(), *(a_report(n, state) for n, state in enumerate(states, 1))) == []
    )


def test_crash_loop_events_back_off() -> None:
    """A day of restarts every minute is a few dozen events, whatever the replicas."""
    troubles, events = TaskFailureEvents(), []
    for attempt in range(1, 1_441):
        reports = (a_report(number, AttemptState.FAILED, attempt) for number in range(1, 11))
        events += told(troubles, *reports, now_s=60.0 * attempt)
    assert events[0].message == "shop/web.1 and 9 more failed"
    assert 24 <= len(events) <= 40
    image = a_report(1, AttemptState.PULLING, 9_000, reason="denied")
    assert len(told(troubles, image, now_s=86_401.0)) == 1


@pytest.mark.parametrize(
    ("state", "level"),
    [
        (RolloutState.PAUSED, EventLevel.WARNING),
        (RolloutState.ROLLING_BACK, EventLevel.WARNING),
        (RolloutState.COMPLETED, EventLevel.INFO),
    ],
)
def test_an_update_outcome_gives_one_event(state: RolloutState, level: EventLevel) -> None:
    """With what failed; not again while it stays so."""
    before = a_snapshot()
    rollout = RolloutVerdict(
        a_key(), state, ServiceRevision(1), ServiceRevision(2), 0.0, message="web.1: exit code 1"
    )
    after = replace(before, rollouts={a_key(): rollout})
    [event] = verdict_events(before, after)
    assert (event.kind, event.level) == (EventKind.ROLLOUT, level)
    assert "revision 2" in event.message
    assert event.message.endswith("web.1: exit code 1")
    same = replace(after, rollouts={a_key(): replace(rollout, started_unix_s=5.0)})
    assert not list(verdict_events(after, same))


def test_a_failed_job_gives_an_event() -> None:
    """One that was done is not."""
    before = a_snapshot()
    verdicts = {
        a_slot(1): JobVerdict(a_slot(1), ServiceRevision(1), 0, ""),
        a_slot(2): JobVerdict(a_slot(2), ServiceRevision(1), 2, "exit code 2: no database"),
    }
    [event] = verdict_events(before, replace(before, job_verdicts=verdicts))
    assert event.message == "job shop/web.2 has failed: exit code 2: no database"


@pytest.mark.parametrize(("age_s", "count"), [(5.0, 1), (3600.0, 0)])
def test_a_new_leader_emits_an_event_for_a_recent_interruption_but_not_an_old_one(age_s, count):
    """The task carries it for as long as its container runs."""
    report = a_report(1, AttemptState.RUNNING, 2, interruption="its singleton lease expired")
    events = TaskFailureEvents().collect_new_events(
        {report.task_id: report}, lambda _: a_slot(), 0.0, report.since_unix_s + age_s
    )
    assert len(list(events)) == count


def test_a_task_scaled_to_zero_emits_an_info_event():
    """It is the node's own stop, which no other event records."""
    report = a_report(1, AttemptState.COMPLETED, next_attempt_unix_s=ASLEEP_UNTIL_UNIX_S)
    [event] = told(TaskFailureEvents(), report)
    assert (event.reason, event.level) == ("task asleep", EventLevel.INFO)
