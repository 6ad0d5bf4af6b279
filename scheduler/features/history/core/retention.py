"""Decides which hours of history to delete.

History is limited by its amount, never by its age, so that a wrong clock deletes no more than a
right one: one hour for each new hour.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

KEPT_DAYS: Final = 8
HOURS_MAX: Final = 24 * KEPT_DAYS + 1  # the current hour has only begun
HISTORY_BYTES_MAX: Final = 256 << 20


def choose_expired_hours(bytes_by_hour: Mapping[int, int], now_hour: int) -> list[int]:
    """Return the hours that exceed the limits, normally the oldest."""
    hours, expired = sorted(bytes_by_hour), []
    size_bytes = sum(bytes_by_hour.values())
    while len(hours) > HOURS_MAX or size_bytes > HISTORY_BYTES_MAX:
        # A clock was far ahead, or is far behind. Either way, the hours up to now are newer.
        has_jumped = hours[-1] > now_hour + HOURS_MAX and hours[0] > now_hour - HOURS_MAX
        hour = next(hour for hour in hours if hour > now_hour) if has_jumped else hours[0]
        hours.remove(hour)
        expired.append(hour)
        size_bytes -= bytes_by_hour[hour]
    return expired
