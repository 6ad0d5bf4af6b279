"""Reads and writes the times that users type, in the command and in the dashboards. Pure."""

from __future__ import annotations

import argparse
import contextlib
import re
from typing import Final

from dray.errors import InvalidRequest

# The year 2255; milliseconds, taken for seconds, are beyond it.
TIMESTAMP_UNIX_S_MAX: Final = 9_000_000_000


def format_time_ns(unix_ns: int) -> str:
    """Return a time as `parse_past_time_ns` reads it."""
    return f"{unix_ns // 10**9}.{unix_ns % 10**9:09}"


def parse_time(text: str, now_s: float) -> float:
    """Parse a time into Unix seconds, as `docker logs --since` does.

    Args:
        text: A duration before now (10m), a Unix time (1700000000), the last such time of day
            (02:30), or ISO 8601: a date, perhaps with a time. It is in the zone of this host
            unless it names one.
        now_s: The wall clock.

    Raises:
        argparse.ArgumentTypeError: It is none of them, or before 1970 or beyond
        `TIMESTAMP_UNIX_S_MAX`.
    """
    import datetime

    from dray.units import parse_duration

    with contextlib.suppress(InvalidRequest):
        if text != "0":  # the beginning of time, as for Docker
            return max(0.0, now_s - parse_duration(text))
    try:
        if re.match(r"[0-9]{1,2}:", text):
            clock = datetime.time.fromisoformat("0" * (text[1] == ":") + text)
            today = datetime.datetime.fromtimestamp(now_s, clock.tzinfo).date()
            days = (today, today - datetime.timedelta(days=1))
            times_s = (datetime.datetime.combine(day, clock).timestamp() for day in days)
            return max(time_s for time_s in times_s if time_s <= now_s)
        is_number = text.isascii() and text.replace(".", "", 1).isdecimal()
        unix_s = float(text) if is_number else datetime.datetime.fromisoformat(text).timestamp()
    except ValueError, OverflowError:
        unix_s = -1.0
    if not 0 <= unix_s <= TIMESTAMP_UNIX_S_MAX:
        raise argparse.ArgumentTypeError(
            f"{text[:40]!r} is not a time: write 10m (ago), 02:30, 2026-01-31T15:04:05 (here, or "
            "with a zone: …Z, …+02:00) or a Unix time in seconds"
        )
    return unix_s
