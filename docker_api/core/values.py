"""Formats timestamps, durations and ids for Docker's API."""

from __future__ import annotations

import base64
import datetime
import hashlib
from typing import Any, Final, TypeAlias

__all__ = ["ZERO_TIMESTAMP", "Json", "derive_object_id", "format_timestamp", "to_nanoseconds"]

Json: TypeAlias = dict[str, Any]
"""An object of the API."""

ZERO_TIMESTAMP: Final = "0001-01-01T00:00:00Z"
_ID_LENGTH: Final = 25  # as Swarm's own ids


def format_timestamp(unix_s: float) -> str:
    """Return a time as RFC 3339 in UTC; 0 is no time."""
    if not unix_s:
        return ZERO_TIMESTAMP
    moment = datetime.datetime.fromtimestamp(unix_s, datetime.UTC)
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")


def to_nanoseconds(duration_s: float) -> int:
    """Return a duration in nanoseconds, as Go counts it."""
    return round(duration_s * 1_000_000_000)


def derive_object_id(kind: str, name: str) -> str:
    """Derive a stable Swarm-style id for an object that has only a name in dray."""
    digest = hashlib.sha256(f"{kind}\0{name}".encode()).digest()
    return base64.b32hexencode(digest).decode().lower()[:_ID_LENGTH]
