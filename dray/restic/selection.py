"""Chooses the snapshot that the value of `--at` refers to."""

from __future__ import annotations

import contextlib
import datetime
import math
import re
from collections.abc import Iterable
from typing import Final, Protocol

from dray.errors import InvalidRequest
from dray.restic.snapshots import SNAPSHOT_ID_PATTERN
from dray.units import parse_duration

_DAY_S: Final = 86_400
_END_OF_DAY: Final = datetime.time(23, 59, 59)


class _Dated(Protocol):
    """A snapshot, as restic lists it or as a node reports it."""

    @property
    def snapshot_id(self) -> str: ...

    @property
    def unix_s(self) -> float: ...


def parse_moment(text: str, now_unix_s: float) -> float | str:
    """Return the Unix time, or the prefix of a snapshot id, that a text refers to.

    Args:
        text: `latest` (infinity), 8 to 64 hex digits (an id), a duration (ago), a date (its end),
            or a date with a time. Dates are in this host's zone unless they name one.

    Raises:
        InvalidRequest: It is none of these.
    """
    text = text.strip()
    if text == "latest":
        return math.inf
    if re.fullmatch(SNAPSHOT_ID_PATTERN, text.lower()):
        return text.lower()
    with contextlib.suppress(InvalidRequest):
        if match := re.fullmatch(r"([0-9]{1,5})d(.*)", text):  # Go's durations have no days
            return now_unix_s - int(match[1]) * _DAY_S - parse_duration(match[2] or "0")
        return now_unix_s - parse_duration(text)
    with contextlib.suppress(ValueError, OverflowError):  # try the next format
        day = datetime.date.fromisoformat(text)
        return datetime.datetime.combine(day, _END_OF_DAY).timestamp()
    with contextlib.suppress(ValueError, OverflowError):
        if re.fullmatch(r"[0-9-]{10}[T ].+", text):  # Python accepts any separator, even a sign
            return datetime.datetime.fromisoformat(re.sub(" ?UTC$", "Z", text)).timestamp()
    raise InvalidRequest(
        f"{text[:70]!r} is neither a time nor the id of a backup",
        hint="write latest, 2h or 3d (ago), 2026-01-31, 2026-01-31T15:04 (local, or with a zone: "
        "…Z, …+02:00), or at least 8 digits of an id",
    )


def select_snapshot[Snapshot: _Dated](
    snapshots: Iterable[Snapshot], moment: float | str
) -> Snapshot | None:
    """Return the newest snapshot that is not after a time, or the one with an id prefix.

    Whole seconds are compared, so that a time copied from a listing selects its snapshot.

    Raises:
        InvalidRequest: Several ids have that prefix.
    """
    if isinstance(moment, str):
        matches = [snapshot for snapshot in snapshots if snapshot.snapshot_id.startswith(moment)]
        if len(matches) > 1:
            raise InvalidRequest(
                f"the ids of {len(matches)} backups start with {moment}", hint="give more digits"
            )
    else:
        matches = [snapshot for snapshot in snapshots if math.floor(snapshot.unix_s) <= moment]
    return max(reversed(matches), key=lambda snapshot: snapshot.unix_s, default=None)
