"""Converts between planner time, which never steps, and the leader's wall clock.

Planner time measures waits and ages. All observed times use it, and so do the stored timers that
`store/core/timers.py` lists. Every other stored time is a date of the wall clock, as are schedules
and all times in API responses. The two are equal until a clock is set.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from dray.model import AttemptReport

_PERIODS_MAX: Final = 8
_DETECTION_DELAY_MAX_S: Final = 5.0  # from a step until the leader has noticed it


class _Period(NamedTuple):
    """A past stretch of planner time in which the wall clock was not set."""

    end_unix_s: float
    ahead_s: float
    is_of_this_term: bool


@dataclass(frozen=True, slots=True)
class WallClock:
    """How the leader's wall clock relates to planner time.

    Attributes:
        ahead_s: The wall clock minus planner time.
        earlier: The offsets that it had before, newest first.
        known_since_unix_s: The planner time since which this scheduler has seen timers arrive.
    """

    ahead_s: float = 0.0
    earlier: tuple[_Period, ...] = ()
    known_since_unix_s: float = -math.inf

    def with_offset(
        self, ahead_s: float, at_unix_s: float, *, is_new_leader: bool = False
    ) -> WallClock:
        """Return the clock with another offset from a planner time on."""
        ended = _Period(at_unix_s, self.ahead_s, is_of_this_term=not is_new_leader)
        return replace(self, ahead_s=ahead_s, earlier=(ended, *self.earlier)[:_PERIODS_MAX])

    def find_safe_start(self, timer_unix_s: float) -> float:
        """Return from when to count a stored wait that must not end early.

        A timer that this scheduler did not see arrive may only look old, because the clock is
        ahead. So its wait begins again.
        """
        return max(timer_unix_s, self.known_since_unix_s)

    @property
    def was_set_back(self) -> bool:
        """Whether this leader has seen its clock step, and the last step went back."""
        return any(p.is_of_this_term and p.ahead_s > self.ahead_s for p in self.earlier[:1])

    def to_planner_time(self, wall_unix_s: float) -> float:
        """Return the planner time of the present or of a future date."""
        return wall_unix_s - self.ahead_s

    def locate_past_date(self, date_unix_s: float, now_unix_s: float) -> float:
        """Return the latest planner time up to now at which the wall clock showed a date."""
        periods = (_Period(now_unix_s, self.ahead_s, is_of_this_term=True), *self.earlier)
        starts = (*(period.end_unix_s for period in self.earlier), -math.inf)
        for start_s, (end_s, ahead_s, _) in zip(starts, periods, strict=True):
            at_s = date_unix_s - ahead_s
            if start_s - _DETECTION_DELAY_MAX_S <= at_s <= end_s + _DETECTION_DELAY_MAX_S:
                return at_s
        return self.to_planner_time(date_unix_s)

    def to_date(self, planner_unix_s: float) -> float:
        """Return a planner time as a date with the same age; 0 still means never."""
        return planner_unix_s + self.ahead_s if planner_unix_s else 0.0

    def with_dates(self, report: AttemptReport) -> AttemptReport:
        """Return an observed attempt with dates, as the API shows it."""
        if not self.ahead_s:
            return report
        return replace(
            report,
            since_unix_s=self.to_date(report.since_unix_s),
            started_unix_s=self.to_date(report.started_unix_s),
            next_attempt_unix_s=self.to_date(report.next_attempt_unix_s),
        )


UNSET_CLOCK: Final = WallClock()
