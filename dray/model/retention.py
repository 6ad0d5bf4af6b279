"""Defines which scheduled backups are kept (`keep`), and how messages store that.

A message has a count, and optional tiers that override it. Release 904913595 knows only the count,
and stores 14 for the default. So a count of 14 alone means the default, which includes the last 14.
It drops the tiers when it rewrites a record, which leaves a count of 1,000 alone.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

DEFAULT_KEEP_COUNT: Final = 14
KEEP_COUNT_MAX: Final = 1_000


@dataclass(frozen=True, slots=True)
class Retention:
    """The scheduled backups that are kept, as by `restic forget`; one tier is enough to keep one.

    A tier keeps the newest backup of each of the latest periods that have one. Counts are 0 to
    1,000.

    Attributes:
        last: How many of the newest backups are kept.
        within_s: Every backup of this time before the newest one is kept; at most 31 days.
        hourly: For how many hours a backup is kept.
        daily: For how many days a backup is kept.
        weekly: For how many weeks, from Monday, a backup is kept.
        monthly: For how many months a backup is kept.
        yearly: For how many years a backup is kept.
    """

    last: int = 0
    within_s: float = 0.0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    yearly: int = 0

    @property
    def is_count(self) -> bool:
        """Return whether it only keeps a number of the newest backups."""
        return self == Retention(self.last)


# The current period counts as one, and a period's backup is from its end. So it takes these counts
# to always reach back two weeks, eight weeks and a year.
DEFAULT_RETENTION: Final = Retention(DEFAULT_KEEP_COUNT, 86_400.0, daily=15, weekly=10, monthly=14)
_RETENTION_BY_BARE_COUNT: Final = {
    DEFAULT_KEEP_COUNT: DEFAULT_RETENTION,
    # The dropped tiers are unknown, and 1,000 hourly backups would displace every monthly one.
    KEEP_COUNT_MAX: replace(DEFAULT_RETENTION, last=KEEP_COUNT_MAX, monthly=KEEP_COUNT_MAX),
}


def resolve_retention(count: int, tiers: Retention | None) -> Retention:
    """Return what a message's count and tiers keep."""
    return tiers or _RETENTION_BY_BARE_COUNT.get(count, Retention(count))


def split_retention(retention: Retention) -> tuple[int, Retention | None]:
    """Return the count and the tiers that a message stores for a retention."""
    if retention == DEFAULT_RETENTION:
        return DEFAULT_KEEP_COUNT, None
    if retention.is_count and retention.last:
        return retention.last, retention if retention.last in _RETENTION_BY_BARE_COUNT else None
    return KEEP_COUNT_MAX, retention  # a release that ignores or drops the tiers deletes the least
