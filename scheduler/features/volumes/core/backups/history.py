"""Decides when a recurring operation is due and may start, and records its results."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

from dray.names import NodeId
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet
from dray.scheduler.state.core.ingress.status import format_time
from dray.views import RunHistory

PROBLEM_CHARS_MAX: Final = 1_000
RETRY_DELAYS_S: Final = (60.0, 300.0, 900.0, 3_600.0)  # then hourly; each try may pause a database
OVERDUE_DELAY_MIN_S: Final = 300.0
OVERDUE_DELAY_MAX_S: Final = 6 * 3_600.0
_CLOCK_SKEW_MAX_S: Final = 300.0

RUNS_PER_NODE_MAX: Final = 1
RUNS_PER_TARGET_MAX: Final = 4
SLOW_AFTER_S: Final = 30.0  # then a run counts against the limits above only for its own project
ALL_RUNS_PER_NODE_MAX: Final = 16  # with slow ones; each has a restic process and a relay


def is_due(
    schedule: Schedule,
    history: RunHistory,
    *,
    since_unix_s: float,
    now_unix_s: float,
    retries_max: int | None = None,
) -> bool:
    """Return whether a scheduled time has passed since the last run, or a failed run is retried.

    Args:
        schedule: The schedule. Several missed times cause one run.
        since_unix_s: Times and failures before this do not count.
        retries_max: Retries after consecutive failures; None: no limit.
    """
    times = (since_unix_s, history.succeeded_unix_s, history.failed_unix_s)
    # A time in the future was recorded while the clock was wrong, and must not stop backups.
    last_s = max(
        (time_s for time_s in times if time_s <= now_unix_s + _CLOCK_SKEW_MAX_S), default=0
    )
    if schedule.last_time_between(last_s, now_unix_s) is not None:
        return True
    if not history.failures or history.failed_unix_s < since_unix_s:
        return False
    if retries_max is not None and history.failures > retries_max:
        return False
    return is_retry_due(history, now_unix_s)


def is_retry_due(history: RunHistory, now_unix_s: float) -> bool:
    """Return whether the delay after a failed run has passed."""
    delay_s = RETRY_DELAYS_S[min(history.failures, len(RETRY_DELAYS_S)) - 1]
    return abs(now_unix_s - history.failed_unix_s) >= delay_s


def is_overdue(schedule: Schedule, last_unix_s: float, now_unix_s: float) -> bool:
    """Return whether the run after a time is late by one period of its schedule, within limits."""
    if (due_s := schedule.next_time_after(last_unix_s)) is None:
        return False
    period_s = (schedule.next_time_after(due_s) or math.inf) - due_s
    return now_unix_s - due_s > min(max(period_s, OVERDUE_DELAY_MIN_S), OVERDUE_DELAY_MAX_S)


def record_failure(history: RunHistory, problem: str, now_unix_s: float) -> RunHistory:
    """Return a history after a failed run."""
    failures = history.failures + 1
    return RunHistory(history.succeeded_unix_s, now_unix_s, failures, problem[:PROBLEM_CHARS_MAX])


def date_failure(history: RunHistory) -> RunHistory:
    """Return a history for users: the cause of its failure is from then, and may be gone."""
    if not (history.problem and history.failed_unix_s):
        return history
    when = format_time(history.failed_unix_s)
    return replace(history, problem=f"the attempt of {when} failed: {history.problem}")


@dataclass(frozen=True, slots=True)
class RunSlot:
    """The resources of a scheduled run.

    Attributes:
        project: Its project; empty: it saves the cluster's state.
        target: Its backup target.
        node_id: The node of its volume; None: it saves the cluster's state.
        age_s: How long it has run.
        sets: The sets of which it may pause a member.
        is_background: It holds no volume, and no backup waits for it.
    """

    project: str
    target: str
    node_id: NodeId | None
    age_s: float = 0.0
    sets: frozenset[MemberSet] = frozenset()
    is_background: bool = False


def is_slow(run: RunSlot) -> bool:
    """Return whether a run has lasted so long that other projects no longer wait for it."""
    return run.age_s >= SLOW_AFTER_S


def may_start(run: RunSlot, running: Collection[RunSlot]) -> bool:
    """Return whether a run's node and target have capacity, and no run pauses its sets."""
    if run.is_background and any(
        other.is_background and (other.target == run.target or other.node_id == run.node_id)
        for other in running
    ):
        return False
    running = [other for other in running if not other.is_background]
    counted = [other for other in running if other.project == run.project or not is_slow(other)]
    return (
        sum(other.node_id == run.node_id for other in counted) < RUNS_PER_NODE_MAX
        and sum(other.target == run.target for other in counted) < RUNS_PER_TARGET_MAX
        and sum(other.node_id == run.node_id for other in running) < ALL_RUNS_PER_NODE_MAX
        and all(run.sets.isdisjoint(other.sets) for other in running)
    )
