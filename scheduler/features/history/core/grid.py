"""Divides a time range into the points of a graph."""

from __future__ import annotations

import math
from itertools import chain, count
from typing import Final, NamedTuple

from dray.errors import InvalidRequest

POINTS_DEFAULT: Final = 120
POINTS_MAX: Final = 1_500  # a day by the minute
RANGE_DEFAULT_S: Final = 3_600.0
RANGE_MAX_S: Final = 400 * 86_400.0
_UNIX_MAX_S: Final = 2.0**35
# Each divides an hour or is made of hours, so a point begins at a round time.
_STEPS_MINUTES: Final = (1, 2, 3, 5, 10, 15, 20, 30, 60, 120, 180, 240, 360, 720)
_DAY_MINUTES: Final = 1_440


class Grid(NamedTuple):
    """Consecutive points of equal length; minutes count from 1970."""

    start_minute: int
    step_minutes: int
    point_count: int

    @property
    def end_minute(self) -> int:
        """The first minute after the last point."""
        return self.start_minute + self.step_minutes * self.point_count

    def coarsen(self, points_max: int, step_min_minutes: int = 1) -> Grid:
        """Return the finest grid that covers this one with at most `points_max` >= 2 points."""
        first, end = self.start_minute, self.end_minute
        grids = (
            Grid(first - first % step, step, math.ceil(end / step) - first // step)
            for step in chain(_STEPS_MINUTES, count(_DAY_MINUTES, _DAY_MINUTES))
            if step >= max(step_min_minutes, self.step_minutes)
        )
        return next(grid for grid in grids if grid.point_count <= points_max)


def choose_grid(since_unix_s: float, until_unix_s: float, points_max: int, now_s: float) -> Grid:
    """Return the finest grid that covers a range; the arguments are `GetMetricsRequest`'s.

    Raises:
        InvalidRequest: The range or the number of points is invalid.
    """
    until_s = until_unix_s or now_s
    since_s = since_unix_s or until_s - RANGE_DEFAULT_S
    points_max = points_max or POINTS_DEFAULT
    if not 0 <= since_s < until_s < _UNIX_MAX_S:
        raise InvalidRequest("the start of the time range must be before its end")
    if until_s - since_s > RANGE_MAX_S:
        raise InvalidRequest(f"the time range is longer than {RANGE_MAX_S / 86_400:.0f} days")
    if not 2 <= points_max <= POINTS_MAX:
        raise InvalidRequest(f"the number of points must be from 2 to {POINTS_MAX}")
    first, end = int(since_s // 60), math.ceil(until_s / 60)
    return Grid(first, 1, end - first).coarsen(points_max)
