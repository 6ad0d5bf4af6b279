"""Reads and formats the values of Docker's API: JSON fields, times, ids and HTTP statuses.

A field of the wrong type is rejected by name.
"""

from __future__ import annotations

import base64
import datetime
import hashlib
import json
from typing import Any, Final, TypeAlias

from dray.errors import DrayError, ErrorCode, InvalidRequest

Json: TypeAlias = dict[str, Any]
"""An object of the API."""

ZERO_TIMESTAMP: Final = "0001-01-01T00:00:00Z"
_ID_LENGTH: Final = 25  # as Swarm's own ids

_TYPE_NAMES: Final = {dict: "an object", list: "a list", str: "a string", int: "an integer"}

_HTTP_STATUS_BY_ERROR_CODE: Final = {
    ErrorCode.INVALID_ARGUMENT: 400,
    ErrorCode.OUT_OF_RANGE: 400,
    ErrorCode.RESOURCE_EXHAUSTED: 400,
    ErrorCode.UNAUTHENTICATED: 403,
    ErrorCode.PERMISSION_DENIED: 403,
    ErrorCode.NOT_FOUND: 404,
    ErrorCode.ALREADY_EXISTS: 409,
    ErrorCode.ABORTED: 409,
    ErrorCode.FAILED_PRECONDITION: 409,
    ErrorCode.UNIMPLEMENTED: 501,
    ErrorCode.UNAVAILABLE: 503,
    ErrorCode.DEADLINE_EXCEEDED: 503,
}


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


class CaseInsensitiveFields(dict[str, Any]):
    """An object whose fields are found in any letter case.

    Go reads them so, and Docker's Python package relies on it. Keys of a map, such as labels, stay
    as they are.
    """

    def get(self, name: str, default: Any = None) -> Any:
        """Return a field's value."""
        if name in self:
            return self[name]
        folded = name.casefold()
        return next((value for key, value in self.items() if key.casefold() == folded), default)


def parse_json(source: str | bytes, objects: type[dict[str, Any]] = dict) -> Any:
    """Return the value of JSON that a client has written, with `objects` for its objects.

    Raises:
        ValueError: It is not JSON, is nested too deep, or holds what is not text.
    """
    try:
        value = json.loads(source, object_pairs_hook=objects)
        json.dumps(value, ensure_ascii=False).encode()
    except RecursionError:
        raise ValueError("it is nested too deep") from None
    except UnicodeEncodeError:
        raise ValueError("it contains half of a surrogate pair, which is not text") from None
    return value


def parse_body(body: bytes) -> Json:
    """Return the object that a request holds.

    Raises:
        InvalidRequest: It holds none.
    """
    try:
        value = parse_json(body, CaseInsensitiveFields)
    except ValueError as error:
        raise InvalidRequest(f"the request is not JSON: {error}") from error
    return _check_type(value, "the request", dict)


def get_object(source: Json, name: str) -> Json:
    """Return an object; one that is missing or null is empty."""
    value: Json = _get_typed(source, name, dict) or {}
    return value


def get_objects(source: Json, name: str) -> list[Json]:
    """Return a list of objects."""
    return [
        _check_type(item, f"an item of {name}", dict)
        for item in _get_typed(source, name, list) or ()
    ]


def get_string(source: Json, name: str) -> str:
    """Return a string field; empty if it is missing."""
    return _get_typed(source, name, str) or ""


def get_strings(source: Json, name: str) -> list[str]:
    """Return a list of strings."""
    return [
        _check_type(item, f"an item of {name}", str)
        for item in _get_typed(source, name, list) or ()
    ]


def get_string_map(source: Json, name: str) -> dict[str, str]:
    """Return a map of strings."""
    return {
        key: _check_type(value, f"{name}.{key}", str)
        for key, value in get_object(source, name).items()
    }


def get_integer(source: Json, name: str) -> int | None:
    """Return an integer field; None if it is missing."""
    return _get_typed(source, name, int)


def _get_typed[T](source: Json, name: str, kind: type[T]) -> T | None:
    value = source.get(name)
    return None if value is None else _check_type(value, name, kind)


def _check_type[T](value: Any, name: str, kind: type[T]) -> T:
    if not isinstance(value, kind) or isinstance(value, bool):
        raise InvalidRequest(f"{name[:100]} is not {_TYPE_NAMES[kind]}")
    return value


def get_http_status(error: DrayError) -> int:
    """Return the HTTP status that carries a failure."""
    return _HTTP_STATUS_BY_ERROR_CODE.get(error.code, 500)
