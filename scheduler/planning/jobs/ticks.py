"""Decides what the ticks of a job do: run it, wait, replace the run before it, or nothing.

The decision is stored before anything runs, and each tick is decided once: a leader continues from
what the last one has stored, whatever its own clock says.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from dray.model import MissedTicks, Overlap
from dray.scheduler.planning.jobs.schedule import Schedule

__all__ = ["AHEAD_MAX_S", "LATE_S", "Clockwork", "Ticks", "is_misdated", "next_step"]

LATE_S: Final = 60.0  # a tick that is older was missed: electing a leader takes 15 s at most
AHEAD_MAX_S: Final = 3_600.0  # a clock that was further ahead was wrong: it is counted again
_MISSED: Final = "no scheduler led"
_BUSY: Final = "the previous run had not ended"


@dataclass(frozen=True, slots=True)
class Clockwork:
    """What a job's file says of its ticks."""

    schedule: Schedule
    overlap: Overlap = Overlap.SKIP
    missed: MissedTicks = MissedTicks.ONCE


@dataclass(frozen=True, slots=True)
class Ticks:
    """What was decided of a job's ticks.

    Attributes:
        until_unix_s: Every tick up to this time is decided.
        waits_unix_s: One that waits for the end of the run before it; 0: none does.
        skipped_unix_s: The last one that the job did not run for; 0: there was none.
        skipped_reason: Why it did not.
        run_unix_s: The tick that the job runs for now; 0: it does not.
        ends_run: The run that is under way is to be ended.
    """

    until_unix_s: float
    waits_unix_s: float = 0.0
    skipped_unix_s: float = 0.0
    skipped_reason: str = ""
    run_unix_s: float = 0.0
    ends_run: bool = False


def is_misdated(schedule: Schedule, until_unix_s: float, now_unix_s: float) -> bool:
    """Return whether to count ticks from now on, after the leader's clock was set back.

    A tick that has just run is not repeated, but a job never loses several ticks.

    Args:
        schedule: The job's ticks.
        until_unix_s: Every tick up to this time was decided before the clock was set.
        now_unix_s: The leader's wall clock.
    """
    following = schedule.after(now_unix_s + LATE_S)
    loses_several = following is not None and following < until_unix_s
    return loses_several or until_unix_s > now_unix_s + AHEAD_MAX_S


def next_step(
    clockwork: Clockwork, known: Ticks, now_unix_s: float, *, is_busy: bool, obstacle: str = ""
) -> Ticks:
    """Return what is decided now. Nothing else is decided until that was stored.

    Args:
        clockwork: What the file says.
        known: What was decided before.
        now_unix_s: The leader's wall clock.
        is_busy: A run is under way, or it is not known that it is not.
        obstacle: Why that run makes no progress; empty: it does, or that is unknown.
    """
    ticks = replace(known, run_unix_s=0.0, ends_run=False)
    if ticks.until_unix_s > now_unix_s + AHEAD_MAX_S:
        return replace(ticks, until_unix_s=now_unix_s, waits_unix_s=0.0)
    due = clockwork.schedule.newest(ticks.until_unix_s, now_unix_s)
    if due is not None:
        ticks = replace(ticks, until_unix_s=due)
        if clockwork.missed is MissedTicks.SKIP and now_unix_s - due > LATE_S:
            ticks = replace(ticks, skipped_unix_s=due, skipped_reason=_MISSED)
        elif is_busy and clockwork.overlap is Overlap.SKIP:
            ticks = replace(ticks, skipped_unix_s=due, skipped_reason=obstacle or _BUSY)
        else:
            ticks = replace(ticks, waits_unix_s=due)
    if not ticks.waits_unix_s:
        return ticks
    if is_busy:
        return replace(ticks, ends_run=clockwork.overlap is Overlap.REPLACE)
    return replace(ticks, run_unix_s=ticks.waits_unix_s, waits_unix_s=0.0)
