"""Converts between planner time, which never steps, and the leader's wall clock.

Planner time measures waits and ages, and has the type `PlannerTime`. A time of the type float is a
date of the wall clock, as in schedules and API responses. The two are equal until a clock is set.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from dray.model import AttemptReport
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime

_PERIODS_MAX: Final = 8
_DETECTION_DELAY_MAX_S: Final = 5.0  # from a step until the leader has noticed it
_BEFORE_ALL: Final = PlannerTime(-math.inf)

if TYPE_CHECKING:

    @dataclass(frozen=True, slots=True)
    class ObservedAttempt(AttemptReport):
        """A report whose times the leader has converted to planner time."""

        since_unix_s: PlannerTime = NO_TIME  # type: ignore[assignment]
        started_unix_s: PlannerTime = NO_TIME  # type: ignore[assignment]
        next_attempt_unix_s: PlannerTime = NO_TIME  # type: ignore[assignment]

else:
    ObservedAttempt = AttemptReport


class _Period(NamedTuple):
    """A past stretch of planner time in which the wall clock was not set."""

    end_unix_s: PlannerTime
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
    known_since_unix_s: PlannerTime = _BEFORE_ALL

    def with_offset(
        self, ahead_s: float, at_unix_s: PlannerTime, *, is_new_leader: bool = False
    ) -> WallClock:
        """Return the clock with another offset from a planner time on."""
        ended = _Period(at_unix_s, self.ahead_s, is_of_this_term=not is_new_leader)
        return replace(self, ahead_s=ahead_s, earlier=(ended, *self.earlier)[:_PERIODS_MAX])

    def find_safe_start(self, timer_unix_s: PlannerTime) -> PlannerTime:
        """Return from when to count a stored wait that must not end early.

        A timer that this scheduler did not see arrive may only look old, because the clock is
        ahead. So its wait begins again.
        """
        return max(timer_unix_s, self.known_since_unix_s)

    @property
    def was_set_back(self) -> bool:
        """Whether this leader has seen its clock step, and the last step went back."""
        return any(p.is_of_this_term and p.ahead_s > self.ahead_s for p in self.earlier[:1])

    def to_planner_time(self, wall_unix_s: float) -> PlannerTime:
        """Return the planner time of the present or of a future date."""
        return PlannerTime(wall_unix_s - self.ahead_s)

    def locate_past_date(self, date_unix_s: float, now_unix_s: PlannerTime) -> PlannerTime:
        """Return the latest planner time up to now at which the wall clock showed a date."""
        periods = (_Period(now_unix_s, self.ahead_s, is_of_this_term=True), *self.earlier)
        starts = (*(period.end_unix_s for period in self.earlier), _BEFORE_ALL)
        for start_s, (end_s, ahead_s, _) in zip(starts, periods, strict=True):
            at_s = PlannerTime(date_unix_s - ahead_s)
            if start_s - _DETECTION_DELAY_MAX_S <= at_s <= end_s + _DETECTION_DELAY_MAX_S:
                return at_s
        return self.to_planner_time(date_unix_s)

    def to_date(self, planner_unix_s: PlannerTime) -> float:
        """Return a planner time as a date with the same age; 0 still means never."""
        return planner_unix_s - NO_TIME + self.ahead_s if planner_unix_s else 0.0

    def with_dates(self, report: ObservedAttempt) -> AttemptReport:
        """Return an observed attempt with dates, as the API shows it."""
        if not self.ahead_s:
            return report
        dated: AttemptReport = report
        return replace(
            dated,
            since_unix_s=self.to_date(report.since_unix_s),
            started_unix_s=self.to_date(report.started_unix_s),
            next_attempt_unix_s=self.to_date(report.next_attempt_unix_s),
        )


UNSET_CLOCK: Final = WallClock()
