"""Selects the backups that a retention keeps, by their times alone, as `restic forget` does."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Sequence

from dray.model import Retention


def select_kept(
    times_unix_s: Sequence[float], retention: Retention, zone: datetime.tzinfo, now_unix_s: float
) -> set[int]:
    """Return the indexes of the backups that are kept, which always include the newest.

    Tiers count only periods that have a backup, so time without backups deletes nothing. A tier
    that has periods to spare keeps the oldest backup too.

    Args:
        times_unix_s: The times of the backups, newest first.
        zone: The time zone in which periods begin.
    """
    if not times_unix_s:
        return set()
    kept = {0, *range(min(retention.last, len(times_unix_s)))}
    if retention.within_s:
        since_s = min(times_unix_s[0], now_unix_s) - retention.within_s
        kept.update(index for index, time_s in enumerate(times_unix_s) if time_s > since_s)
    moments = [datetime.datetime.fromtimestamp(max(time_s, 0), zone) for time_s in times_unix_s]
    tiers: tuple[tuple[int, Callable[[datetime.datetime], object]], ...] = (
        (retention.hourly, lambda moment: (moment.date(), moment.hour, moment.fold)),
        (retention.daily, lambda moment: moment.date()),
        (retention.weekly, lambda moment: moment.isocalendar()[:2]),
        (retention.monthly, lambda moment: (moment.year, moment.month)),
        (retention.yearly, lambda moment: moment.year),
    )
    for count, find_period in tiers:
        periods: set[object] = set()
        for index, moment in enumerate(moments):
            if len(periods) >= count:
                break
            if (period := find_period(moment)) not in periods or index == len(moments) - 1:
                periods.add(period)
                kept.add(index)
    return kept
