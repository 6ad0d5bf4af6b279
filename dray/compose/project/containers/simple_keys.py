"""Converts the service keys that `SIMPLE_KEYS` lists."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any, Final, assert_never

from dray.cluster.simple_keys import SIMPLE_KEYS, SimpleKey
from dray.compose.project.reader import ConfigCursor

_SIGNAL_PATTERN: Final = re.compile(r"(SIG)?[A-Z][A-Z0-9+-]{1,15}|[1-9][0-9]?")
_UMASK_MAX: Final = 0o777
_MICROSECONDS_PER_S: Final = 1_000_000


def convert_simple_keys(service: ConfigCursor, parent: str = "") -> dict[str, Any]:
    """Return the fields that a service sets in `ContainerSpec`, or in its field `parent`."""
    fields = {}
    for name in service.value if isinstance(service.value, dict) else ():
        if key := SIMPLE_KEYS.get(name):
            owner, _, field = key.field.rpartition(".")
            if owner == parent:
                fields[field] = _convert_value(service.child(name), key)
    return fields


def _convert_value(cursor: ConfigCursor, key: SimpleKey) -> object:
    match key.kind:
        case "text":
            return cursor.as_str()
        case "signal":
            return _parse_stop_signal(cursor)
        case "flag":
            return cursor.as_bool()
        case "optional flag":
            return cursor.as_optional_bool()
        case "integer":
            return (
                _parse_bounded_integer(cursor, *key.bounds)
                if key.bounds
                else cursor.as_optional_int()
            )
        case "mask":
            return _parse_bounded_integer(cursor, 0, _UMASK_MAX)
        case "microseconds":
            return _parse_microseconds(cursor)
        case "size":
            return cursor.as_optional_size_bytes()
        case "list" | "names" | "text or list":
            return cursor.as_strings()
        case "pairs" | "options":
            return cursor.as_string_map()
        case _:
            assert_never(key.kind)


def _parse_stop_signal(cursor: ConfigCursor) -> str:
    text = cursor.as_str()
    if text and _SIGNAL_PATTERN.fullmatch(text) is None:
        cursor.report_deploy_error(f"{text!r} is not a signal", "write it as SIGTERM or 15")
    return text


def _parse_bounded_integer(cursor: ConfigCursor, low: int, high: int) -> int | None:
    value = cursor.as_optional_int()
    if value is not None and not low <= value <= high:
        cursor.report_deploy_error(f"{value} is outside {low} to {high}")
        return None
    return value


def _parse_microseconds(cursor: ConfigCursor) -> int | None:
    """Return microseconds of a number, or of a duration such as `1400us`."""
    text = cursor.as_str()
    if not cursor.is_set:
        return None
    if text.lstrip("+-").isdecimal():
        return cursor.as_optional_int()
    duration_s = cursor.as_optional_duration_s()
    return None if duration_s is None else int(Decimal(str(duration_s)) * _MICROSECONDS_PER_S)
