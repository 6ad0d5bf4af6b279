"""Decides what a job does at each scheduled time: run, wait, replace the previous run, or skip.

The decision is stored before anything runs, and each scheduled time (*tick*) is decided once: a new
leader continues from the stored state, whatever its own clock says.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from dray.model import MissedTicks, Overlap
from dray.scheduler.planning.jobs.schedule import Schedule

__all__ = [
    "CLOCK_AHEAD_MAX_S",
    "MISSED_AFTER_S",
    "SchedulePolicy",
    "TickState",
    "advance_ticks",
    "should_reset_after_clock_change",
]

MISSED_AFTER_S: Final = 60.0  # leader election takes 15 s at most
CLOCK_AHEAD_MAX_S: Final = 3_600.0  # a time further ahead came from a wrong clock, and is reset
_MISSED_REASON: Final = "the cluster had no leader"
_OVERLAP_REASON: Final = "the previous run had not ended"


@dataclass(frozen=True, slots=True)
class SchedulePolicy:
    """A job's schedule, and its policies for overlapping and missed runs."""

    schedule: Schedule
    overlap: Overlap = Overlap.SKIP
    missed: MissedTicks = MissedTicks.ONCE


@dataclass(frozen=True, slots=True)
class TickState:
    """The decisions made about a job's ticks.

    Attributes:
        decided_until_unix_s: Every tick up to this time is decided.
        queued_tick_unix_s: A tick that waits for the previous run to finish; 0: none.
        skipped_unix_s: The last skipped tick; 0: none.
        skipped_reason: Why it was skipped.
        tick_to_run_unix_s: The tick to start a run for now; 0: none.
        should_stop_current_run: The run in progress must be stopped.
    """

    decided_until_unix_s: float
    queued_tick_unix_s: float = 0.0
    skipped_unix_s: float = 0.0
    skipped_reason: str = ""
    tick_to_run_unix_s: float = 0.0
    should_stop_current_run: bool = False


def should_reset_after_clock_change(
    schedule: Schedule, until_unix_s: float, now_unix_s: float
) -> bool:
    """Return whether to count ticks from now on, after the leader's clock was set back.

    A tick that has just run is not repeated, but a job never loses several ticks.

    Args:
        schedule: The job's ticks.
        until_unix_s: Every tick up to this time was decided before the clock was set.
        now_unix_s: The leader's wall clock.
    """
    following = schedule.next_time_after(now_unix_s + MISSED_AFTER_S)
    loses_several = following is not None and following < until_unix_s
    return loses_several or until_unix_s > now_unix_s + CLOCK_AHEAD_MAX_S


def advance_ticks(
    policy: SchedulePolicy,
    previous: TickState,
    now_unix_s: float,
    *,
    is_busy: bool,
    obstacle: str = "",
) -> TickState:
    """Return the next tick state. It must be stored before the next call.

    Args:
        policy: The job's schedule and policies.
        previous: The previous state.
        now_unix_s: The leader's wall clock.
        is_busy: A run is, or may be, in progress.
        obstacle: Why that run is stuck; empty: it is not, as far as known.
    """
    ticks = replace(previous, tick_to_run_unix_s=0.0, should_stop_current_run=False)
    if ticks.decided_until_unix_s > now_unix_s + CLOCK_AHEAD_MAX_S:
        return replace(ticks, decided_until_unix_s=now_unix_s, queued_tick_unix_s=0.0)
    due = policy.schedule.last_time_between(ticks.decided_until_unix_s, now_unix_s)
    if due is not None:
        ticks = replace(ticks, decided_until_unix_s=due)
        if policy.missed is MissedTicks.SKIP and now_unix_s - due > MISSED_AFTER_S:
            ticks = replace(ticks, skipped_unix_s=due, skipped_reason=_MISSED_REASON)
        elif is_busy and policy.overlap is Overlap.SKIP:
            ticks = replace(ticks, skipped_unix_s=due, skipped_reason=obstacle or _OVERLAP_REASON)
        else:
            ticks = replace(ticks, queued_tick_unix_s=due)
    if not ticks.queued_tick_unix_s:
        return ticks
    if is_busy:
        return replace(ticks, should_stop_current_run=policy.overlap is Overlap.REPLACE)
    return replace(ticks, tick_to_run_unix_s=ticks.queued_tick_unix_s, queued_tick_unix_s=0.0)
