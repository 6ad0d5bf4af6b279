"""Parses and validates a job's cron schedule, from `x-dray.schedule` or swarm-cronjob labels.

The labels behave as with swarm-cronjob on Docker Swarm: a due run replaces an active one, unless
`skip-running` is set.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from dray.compose.project.reader import ConfigCursor
from dray.errors import DrayError
from dray.model import ONLY_BY_HAND, MissedTicks, Overlap
from dray.units import parse_duration

_MONTH_NAMES: Final = (
    *("jan", "feb", "mar", "apr", "may", "jun"),
    *("jul", "aug", "sep", "oct", "nov", "dec"),
)
_DAYS_PER_MONTH_MAX: Final = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_WEEKDAY_NAMES: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_CRON_FIELDS: Final = (
    ("second", 0, 59, ()),
    ("minute", 0, 59, ()),
    ("hour", 0, 23, ()),
    ("day of month", 1, 31, ()),
    ("month", 1, 12, _MONTH_NAMES),
    ("day of week", 0, 7, _WEEKDAY_NAMES),
)
_CRON_SHORTHANDS: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_SCHEDULE_LENGTH_MAX: Final = 256
_INTERVAL_PREFIX: Final = "@every "
_TIME_ZONE_PATTERN: Final = re.compile(r"[A-Za-z][A-Za-z0-9_+-]*(/[A-Za-z0-9_+-]+){0,2}")
_TIME_ZONE_PREFIX_PATTERN: Final = re.compile(r"(?:CRON_)?TZ=(\S+)\s+(.*)")
_CRON_SYNTAX_HINT: Final = "write minute hour day month weekday, as in 30 4 * * mon-fri"
_CRONJOB_LABEL_PREFIX: Final = "swarm.cronjob."
_TRUE_STRINGS: Final = frozenset({"1", "t", "T", "TRUE", "true", "True"})  # as Go's ParseBool
_FALSE_STRINGS: Final = frozenset({"0", "f", "F", "FALSE", "false", "False"})


@dataclass(frozen=True, slots=True)
class JobSchedule:
    """When a job runs, as `ServiceExtensions` has it.

    Attributes:
        schedule: Its cron expression; empty: it is not a scheduled job.
        timezone: The time zone of the schedule.
        overlap: What happens when a run is due while the previous one is active.
        missed: What happens to missed runs.
        replicas: Tasks of a run, where a label says it; None: `deploy.replicas` does.
    """

    schedule: str = ""
    timezone: str = ""
    overlap: Overlap = Overlap.SKIP
    missed: MissedTicks = MissedTicks.ONCE
    replicas: int | None = None


def schedule_from_x_dray(cursor: ConfigCursor) -> JobSchedule:
    """Convert `x-dray.schedule`, whose keys are already validated."""
    if not cursor.is_set:
        return JobSchedule()
    if isinstance(cursor.value, str):
        schedule, timezone = parse_schedule(cursor)
        return JobSchedule(schedule, timezone)
    schedule, timezone = parse_schedule(cursor.child("cron"))
    zone = cursor.child("timezone")
    if zone.is_set:
        timezone = parse_time_zone(zone, zone.as_str())
    return JobSchedule(
        schedule,
        timezone,
        Overlap[(cursor.child("overlap").as_str() or "skip").upper()],
        MissedTicks[(cursor.child("missed").as_str() or "once").upper()],
    )


def schedule_from_labels(service: ConfigCursor) -> JobSchedule:
    """Convert the swarm-cronjob labels in `deploy.labels`."""
    cursor = service.child("deploy", "labels")
    labels = dict(cursor.as_string_map()) if cursor.is_set else {}
    if not _parse_bool_label(cursor, labels, "enable"):
        return JobSchedule()
    if not labels.get(f"{_CRONJOB_LABEL_PREFIX}schedule"):
        cursor.report_deploy_error(
            f"{_CRONJOB_LABEL_PREFIX}enable needs {_CRONJOB_LABEL_PREFIX}schedule",
            "add it, as in 0 3 * * *",
        )
        return JobSchedule()
    schedule, timezone = parse_schedule(cursor.child(f"{_CRONJOB_LABEL_PREFIX}schedule"))
    is_skipped = _parse_bool_label(cursor, labels, "skip-running")
    count = labels.get(f"{_CRONJOB_LABEL_PREFIX}replicas", "1")
    if not (count.isascii() and count.isdecimal() and len(count) <= 9 and int(count) > 0):
        cursor.child(f"{_CRONJOB_LABEL_PREFIX}replicas").report_deploy_error(
            f"{count[:40]!r} is not a number of replicas", "write 1 or more"
        )
        count = "1"
    overlap = Overlap.SKIP if is_skipped else Overlap.REPLACE
    return JobSchedule(schedule, timezone, overlap, replicas=int(count))


def _parse_bool_label(cursor: ConfigCursor, labels: dict[str, str], name: str) -> bool:
    value = labels.get(f"{_CRONJOB_LABEL_PREFIX}{name}", "false")
    if value not in _TRUE_STRINGS | _FALSE_STRINGS:
        cursor.child(f"{_CRONJOB_LABEL_PREFIX}{name}").report_deploy_error(
            f"{value!r} is neither true nor false"
        )
    return value in _TRUE_STRINGS


def expand_shorthand(text: str) -> str:
    """Return the cron fields of a shorthand such as `@daily`; other text is unchanged."""
    return _CRON_SHORTHANDS.get(text.lower(), text)


def parse_schedule(cursor: ConfigCursor) -> tuple[str, str]:
    """Return the normal form of a schedule, and the time zone in front of it (empty: none)."""
    text, timezone = cursor.as_str().strip(), ""
    if (match := _TIME_ZONE_PREFIX_PATTERN.fullmatch(text)) is not None:
        timezone, text = parse_time_zone(cursor, match[1]), match[2]
    text = expand_shorthand(text)
    text = text if text.startswith("@") else " ".join(text.replace("?", "*").split())
    problem = schedule_problem(text)
    if problem:
        cursor.report_load_error(problem, _CRON_SYNTAX_HINT)
    elif text.startswith(_INTERVAL_PREFIX):
        text = (
            f"{_INTERVAL_PREFIX}{int(parse_duration(text.removeprefix(_INTERVAL_PREFIX).strip()))}s"
        )
    return text, timezone


def parse_time_zone(cursor: ConfigCursor, name: str) -> str:
    """Return a time zone's name, or "" for UTC; a malformed one is recorded as an error."""
    if name and _TIME_ZONE_PATTERN.fullmatch(name) is None:
        cursor.report_load_error(f"{name!r} is not a time zone", "write it as Europe/Berlin")
    return "" if name == "UTC" else name


def schedule_problem(text: str) -> str:
    """Return why a schedule is invalid, or "" if it is valid."""
    if len(text) > _SCHEDULE_LENGTH_MAX:
        return f"has {len(text)} characters; the limit is {_SCHEDULE_LENGTH_MAX}"
    if text == ONLY_BY_HAND:
        return ""
    if text.startswith(_INTERVAL_PREFIX):
        return _interval_problem(text.removeprefix(_INTERVAL_PREFIX).strip())
    fields = text.split()
    if len(fields) not in (len(_CRON_FIELDS) - 1, len(_CRON_FIELDS)):
        return f"{text!r} has {len(fields)} fields; cron has five, or six with seconds"
    for field, (name, low, high, names) in zip(reversed(fields), reversed(_CRON_FIELDS)):  # noqa: B905
        for part in field.split(","):
            if not _is_valid_cron_part(part, low, high, names):
                return f"{part!r} is not a {name} ({low} to {high})"
    days, months = fields[-3], fields[-2]
    first = min(_first_cron_value(part, 1, ()) for part in days.split(","))
    is_by_weekday = not fields[-1].startswith("*")  # then either will do
    if not is_by_weekday and not any(
        first <= _DAYS_PER_MONTH_MAX[month - 1] for month in _expand_month_field(months)
    ):
        return f"{months!r} has no day {first}"
    return ""


def _first_cron_value(part: str, low: int, names: tuple[str, ...]) -> int:
    """Return the first number of a valid cron part."""
    return _parse_cron_value(part.partition("/")[0].partition("-")[0], low, names) or low


def _expand_month_field(field: str) -> Iterator[int]:
    """Yield the months of a valid cron field."""
    for part in field.split(","):
        span, _, step = part.partition("/")
        first, last = _first_cron_value(part, 1, _MONTH_NAMES), span.partition("-")[2]
        is_open = span == "*" or (step and not last)
        end = 12 if is_open else (_parse_cron_value(last, 1, _MONTH_NAMES) or first)
        yield from range(first, end + 1, int(step or 1))


def _interval_problem(text: str) -> str:
    try:
        duration_s = parse_duration(text)
    except DrayError as error:
        return error.message
    return "" if duration_s >= 1 else f"{text!r} is shorter than a second"


def _is_valid_cron_part(part: str, low: int, high: int, names: tuple[str, ...]) -> bool:
    """Return whether a part is `*`, `5`, `mon` or `1-5`, with a step (`*/15`) or without."""
    span, slash, step = part.partition("/")
    if slash and not (_is_number(step) and 1 <= int(step) <= high):
        return False
    if span == "*":
        return True
    first, dash, last = span.partition("-")
    ends = [_parse_cron_value(first, low, names)] + (
        [_parse_cron_value(last, low, names)] if dash else []
    )
    numbers = [end for end in ends if end is not None]
    return len(numbers) == len(ends) and low <= numbers[0] <= numbers[-1] <= high


def _parse_cron_value(text: str, low: int, names: tuple[str, ...]) -> int | None:
    if text.lower() in names:
        return names.index(text.lower()) + low
    return int(text) if _is_number(text) else None


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= 4
