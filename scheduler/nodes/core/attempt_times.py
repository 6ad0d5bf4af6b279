"""Converts the timestamps in a node's task reports to planner time. Pure.

Node clocks can be off by an hour. So each timestamp is read as an age, relative to the node's clock
when it sent the report, and the leader keeps its own time minus that age. Network delay makes an
age too short by milliseconds, never too long. A timestamp is converted only once, so correcting a
node's clock changes nothing.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, cast

from dray.model import AttemptReport, AttemptState
from dray.names import TaskId
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime

_EMPTY_REPORT: Final = ObservedAttempt(TaskId(""), 0, AttemptState.PENDING)


def to_leader_clock(
    said: AttemptReport, last: ObservedAttempt | None, sent_unix_s: float, now_unix_s: PlannerTime
) -> ObservedAttempt:
    """Return a report with its times in planner time.

    Args:
        said: The report as sent, with times of the node's wall clock.
        last: The last report of the task, in planner time, or None.
        sent_unix_s: The node's wall clock when it sent the report; 0: unknown, and everything in it
            is taken to have happened just now.
    """
    report = cast("ObservedAttempt", said)  # each time that is set is replaced below
    if not (said.since_unix_s or said.started_unix_s or said.next_attempt_unix_s):
        return report
    previous = last if last is not None and last.attempt == said.attempt else _EMPTY_REPORT
    previous_since, previous_due = (
        (previous.since_unix_s, previous.next_attempt_unix_s)
        if previous.state is said.state
        else (NO_TIME, NO_TIME)
    )

    def own(told_unix_s: float, kept_unix_s: PlannerTime) -> PlannerTime:
        if not told_unix_s or kept_unix_s:
            return kept_unix_s if told_unix_s else NO_TIME
        return now_unix_s - (max(0.0, sent_unix_s - told_unix_s) if sent_unix_s else 0.0)

    due_unix_s = NO_TIME
    if said.next_attempt_unix_s:
        wait_s = max(0.0, said.next_attempt_unix_s - sent_unix_s) if sent_unix_s else 0.0
        due_unix_s = previous_due or now_unix_s + wait_s
    return replace(
        report,
        since_unix_s=own(said.since_unix_s, previous_since),
        started_unix_s=own(said.started_unix_s, previous.started_unix_s),
        next_attempt_unix_s=due_unix_s,
    )
