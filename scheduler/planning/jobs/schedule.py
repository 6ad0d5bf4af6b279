"""Parses a job's schedule, computes its times (*ticks*), and decides what happens at each.

Cron fields are read in a time zone, with the daylight saving rules of Debian's cron: a job in a
skipped hour runs once, after the gap; a job in a repeated hour runs only the first time; an hourly
job runs in every hour that passes. `cronsim` handles minutes; seconds are added here.

Ticks do not depend on when they are computed, so every leader gets the same ones.

The decision is stored before anything runs, and each scheduled time (*tick*) is decided once: a new
leader continues from the stored state, whatever its own clock says.
"""

from __future__ import annotations

import zoneinfo
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from typing import Final

from cronsim import CronSim, CronSimError

from dray.errors import InvalidRequest
from dray.model import MissedTicks, Overlap

INTERVAL_PREFIX: Final = "@every "
_MINUTE_S: Final = 60
_INTERVAL_MAX_S: Final = 366 * 86_400  # keeps ticks within the range of dates
_CRON_FIELD_COUNT: Final = 5  # an optional sixth field in front is the seconds
# Increasing windows in which to search for the newest tick, so that few ticks are enumerated.
_LOOKBACK_SPANS_S: Final = (60.0, 3_600.0, 86_400.0, 32 * 86_400.0, 366 * 86_400.0)

MISSED_AFTER_S: Final = 60.0  # leader election takes 15 s at most
CLOCK_AHEAD_MAX_S: Final = 3_600.0  # a time further ahead came from a wrong clock, and is reset
_MISSED_REASON: Final = "the cluster had no leader"
_OVERLAP_REASON: Final = "the previous run had not ended"


@dataclass(frozen=True, slots=True)
class Schedule:
    """The ticks of a job.

    Attributes:
        cron_expression: Five cron fields; empty: an interval.
        seconds_of_minute: Seconds of each such minute, ascending.
        timezone_info: Where the fields are read.
        interval_s: The interval, whole seconds: ticks are its multiples since 1970.
    """

    cron_expression: str
    seconds_of_minute: tuple[int, ...] = (0,)
    timezone_info: tzinfo = UTC
    interval_s: int = 0

    @classmethod
    @lru_cache(maxsize=4_096)  # needed each time that a job is planned
    def parse(cls, text: str, timezone: str = "") -> Schedule:
        """Parse a schedule from a service's `x-dray` settings.

        Args:
            text: As `ServiceExtensions.schedule` has it.
            timezone: IANA name; empty: UTC.

        Raises:
            InvalidRequest: It has no ticks, or the time zone is not known.
        """
        if text.startswith(INTERVAL_PREFIX):
            count = text.removeprefix(INTERVAL_PREFIX).removesuffix("s")
            is_number = count.isascii() and count.isdecimal() and len(count) <= 9
            if not is_number or not 1 <= int(count) <= _INTERVAL_MAX_S:
                hint = "write it as @every 90s; a year is the longest"
                raise InvalidRequest(f"{text[:100]!r} is not an interval", hint=hint)
            return cls("", interval_s=int(count))
        try:
            zone = zoneinfo.ZoneInfo(timezone) if timezone else UTC
        except (OSError, ValueError, zoneinfo.ZoneInfoNotFoundError) as error:
            raise InvalidRequest(
                f"there is no time zone {timezone!r}", hint="write it as Europe/Berlin"
            ) from error
        fields = text.split()
        try:
            seconds = CronSim(f"{fields[0]} * * * * *", _UNIX_EPOCH).seconds if fields[5:] else {0}
            minutes = " ".join(fields[-_CRON_FIELD_COUNT:])
            schedule = cls(minutes, tuple(sorted(seconds)), zone)
            has_ticks = schedule.next_time_after(0.0) is not None
        except (CronSimError, IndexError, ValueError) as error:
            raise InvalidRequest(f"{text[:100]!r} is not a valid schedule: {error}") from error
        if not has_ticks:
            raise InvalidRequest(f"{text!r} never occurs")
        return schedule

    def next_time_after(self, unix_s: float) -> float | None:
        """Return the first tick after a time; None: there is none."""
        return next(self._iter_times_after(unix_s), None)

    def last_time_between(self, after_unix_s: float, until_unix_s: float) -> float | None:
        """Return the last tick in (`after_unix_s`, `until_unix_s`], or None.

        It costs the same whether there were two ticks or a million.
        """
        following = self.next_time_after(after_unix_s)
        if following is None or following > until_unix_s:
            return None
        if self.interval_s:
            return until_unix_s // self.interval_s * self.interval_s
        for span_s in _LOOKBACK_SPANS_S:
            latest = None
            for tick in self._iter_times_after(max(after_unix_s, until_unix_s - span_s)):
                if tick > until_unix_s:
                    break
                latest = tick
            if latest is not None:
                return latest
        return following  # less than once a year

    def _iter_times_after(self, after_unix_s: float) -> Iterator[float]:
        if self.interval_s:
            tick = after_unix_s // self.interval_s * self.interval_s
            while True:
                tick += self.interval_s
                yield tick
        last = after_unix_s
        # One second before the minute that the time is in, since that may have more ticks.
        start = datetime.fromtimestamp(
            after_unix_s // _MINUTE_S * _MINUTE_S - 1, self.timezone_info
        )
        for minute in CronSim(self.cron_expression, start):
            for second in self.seconds_of_minute:
                tick = minute.timestamp() + second
                if tick > last:  # a repeated or skipped hour yields one time twice
                    yield (last := tick)


_UNIX_EPOCH: Final = datetime.fromtimestamp(0, UTC)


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
        until_unix_s: Every tick up to this time was decided before the clock was set.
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
