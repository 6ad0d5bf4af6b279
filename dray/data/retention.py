"""Validates, combines, parses and formats the retention of backups."""

from __future__ import annotations

import re
from dataclasses import asdict, astuple, replace
from typing import TYPE_CHECKING, Final

from dray.errors import InvalidRequest
from dray.model import Retention
from dray.model.retention import (
    DEFAULT_KEEP_COUNT,
    DEFAULT_RETENTION,
    KEEP_COUNT_MAX,
    resolve_retention,
)
from dray.units import format_duration, parse_duration

if TYPE_CHECKING:
    from dray.views import ProtectionDefaults

COUNT_KEYS: Final = ("last", "hourly", "daily", "weekly", "monthly", "yearly")
WITHIN_MAX_S: Final = 31 * 86_400.0
_COUNT_PATTERN: Final = re.compile(r"[0-9]{1,9}")


def find_retention_problem(count: int, tiers: Retention | None) -> str:
    """Return what is wrong with a message's count or tiers, to follow `keep`; empty: nothing."""
    if tiers == Retention():
        return "would keep no backup"
    if not 1 <= count <= KEEP_COUNT_MAX:
        return f"must be from 1 to {KEEP_COUNT_MAX}"
    if tiers is None:
        return ""
    for key in COUNT_KEYS:
        if not 0 <= getattr(tiers, key) <= KEEP_COUNT_MAX:
            return f"takes 0 to {KEEP_COUNT_MAX} for {key}"
    if not 0 <= tiers.within_s <= WITHIN_MAX_S:
        return f"takes at most {format_duration(WITHIN_MAX_S)} for within"
    return ""


def read_default_retention(defaults: ProtectionDefaults) -> Retention | None:
    """Return the retention that protection defaults set; there, a count of 14 was written too."""
    count, tiers = defaults.backup_keep, defaults.backup_keep_tiers
    if tiers is not None or count is None:
        return tiers
    return Retention(count) if count == DEFAULT_KEEP_COUNT else resolve_retention(count, None)


def write_default_retention(
    defaults: ProtectionDefaults, retention: Retention
) -> ProtectionDefaults:
    """Return protection defaults that set a retention."""
    if retention.is_count and retention.last != KEEP_COUNT_MAX:
        return replace(defaults, backup_keep=retention.last, backup_keep_tiers=None)
    return replace(defaults, backup_keep=KEEP_COUNT_MAX, backup_keep_tiers=retention)


def combine_retentions(first: Retention, second: Retention) -> Retention:
    """Return the retention that keeps what either of two keeps."""
    return Retention(*map(max, astuple(first), astuple(second), strict=True))


def parse_retention(text: str) -> Retention:
    """Parse a flag's value: "7", "hourly=24,daily=14" or "default".

    Raises:
        InvalidRequest: It is none of these.
    """
    if text == "default":
        return DEFAULT_RETENTION
    if _COUNT_PATTERN.fullmatch(text):
        return Retention(int(text))
    counts: dict[str, int] = {}
    within_s: float | None = None
    for item in text.split(","):
        key, _, value = item.strip().partition("=")
        if key == "within" and within_s is None:
            within_s = parse_duration(value)
        elif key in COUNT_KEYS and key not in counts and _COUNT_PATTERN.fullmatch(value):
            counts[key] = int(value)
        else:
            raise InvalidRequest(
                f"{item[:70]!r} is not a tier, or repeats one",
                hint="write a number, default, or tiers such as within=24h,daily=14,monthly=12",
            )
    return Retention(within_s=within_s or 0.0, **counts)


def format_retention(retention: Retention) -> str:
    """Return a retention as `parse_retention` reads it."""
    if retention == DEFAULT_RETENTION:
        return "default"
    if retention.is_count:
        return str(retention.last)
    return ",".join(
        f"within={format_duration(value)}" if key == "within_s" else f"{key}={value}"
        for key, value in asdict(retention).items()
        if value
    )


def describe_retention(retention: Retention) -> str:
    """Return what is kept, to follow "keeps": "the last 7", "24 hourly, 14 daily"."""
    if retention == DEFAULT_RETENTION:
        return "a year"
    parts = [f"the last {retention.last}"] if retention.last else []
    parts += [f"all within {format_duration(retention.within_s)}"] if retention.within_s else []
    parts += (f"{count} {key}" for key in COUNT_KEYS[1:] if (count := getattr(retention, key)))
    return ", ".join(parts)
