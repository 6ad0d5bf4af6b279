"""Decides when a task is in a crash loop, and how long it is watched after a crash. Pure.

A node records the durations of a task's consecutive short runs (`short_runs_s`), which ended in an
exit, an OOM kill or a failed health check. The task is stable again once its container has clearly
outlasted those runs. Until then it is in a crash loop if there were `CRASH_LOOP_MIN_RUNS` of them.
"""

from __future__ import annotations

from typing import Final

from dray.model import AttemptReport, AttemptState

CRASH_LOOP_MIN_RUNS: Final = 3
SHORT_RUN_MAX_S: Final = 600.0  # Kubernetes resets its backoff after the same time
# Workers exit with 0 on purpose after some minutes of work, to free their memory.
SHORT_SUCCESSFUL_RUN_MAX_S: Final = 60.0
STARTUP_CRASH_MAX_UPTIME_S: Final = 30.0  # a single crash after a longer run is not watched
STREAK_RESET_MIN_UPTIME_S: Final = 60.0  # a shorter run never ends a streak
STABLE_UPTIME_MIN_S: Final = 10.0
STABLE_UPTIME_FACTOR: Final = 1.5
STABLE_UPTIME_MARGIN_S: Final = 3.0


def update_short_runs(
    runs_s: tuple[float, ...], ran_s: float, *, is_success: bool
) -> tuple[float, ...]:
    """Return a task's short runs after its container has ended by itself."""
    if ran_s >= (SHORT_SUCCESSFUL_RUN_MAX_S if is_success else SHORT_RUN_MAX_S):
        return ()
    if ran_s > max(
        STREAK_RESET_MIN_UPTIME_S, _stable_uptime_after_crash_s(max(runs_s, default=0.0))
    ):
        runs_s = ()  # it had recovered
    return (*runs_s, max(0.0, ran_s))[-CRASH_LOOP_MIN_RUNS:]


def required_stable_uptime_s(runs_s: tuple[float, ...]) -> float:
    """Return how long a container has to run after these short runs; 0: it is not watched."""
    if not runs_s or (len(runs_s) == 1 and runs_s[0] > STARTUP_CRASH_MAX_UPTIME_S):
        return 0.0
    # The first run of a streak may be long, when a dependency has just failed.
    return _stable_uptime_after_crash_s(max(runs_s[1:] or runs_s))


def is_looping(report: AttemptReport, now_unix_s: float) -> bool:
    """Return whether a task is in a crash loop; one that is not restarted any more is not."""
    return len(report.short_runs_s) >= CRASH_LOOP_MIN_RUNS and is_retrying(report, now_unix_s)


def is_retrying(report: AttemptReport, now_unix_s: float) -> bool:
    """Return whether a task has exited early and is restarted, but has not outlived that run."""
    if not report.short_runs_s:
        return False
    if report.state > AttemptState.STOPPING:
        return report.next_attempt_unix_s > 0
    stable_unix_s = report.started_unix_s + required_stable_uptime_s(report.short_runs_s)
    return not report.started_unix_s or now_unix_s < stable_unix_s


def restart_count(report: AttemptReport) -> int:
    """Return how often a task was restarted; a stored task may lack `restarts_total`."""
    return max(report.restarts_total, min(report.restarts, report.attempt - 1))


def describe_interruption(report: AttemptReport | None) -> str:
    """Return why dray stopped the last container of a restarted task; empty: it did not."""
    if report is None or not report.interruption or not report.restarts_total:
        return ""
    return f"it was restarted: {report.interruption}"


def _stable_uptime_after_crash_s(ran_s: float) -> float:
    return max(STABLE_UPTIME_MIN_S, STABLE_UPTIME_FACTOR * ran_s + STABLE_UPTIME_MARGIN_S)
