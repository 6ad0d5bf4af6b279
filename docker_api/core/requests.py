"""Reads typed fields from a JSON request body, and rejects a field of the wrong type by name."""

from __future__ import annotations

import json
from typing import Any, Final, TypeVar

from dray.docker_api.core.values import Json
from dray.errors import InvalidRequest

__all__ = [
    "CaseInsensitiveFields",
    "get_integer",
    "get_object",
    "get_objects",
    "get_string",
    "get_string_map",
    "get_strings",
    "parse_body",
    "parse_json",
]

_TYPE_NAMES: Final = {dict: "an object", list: "a list", str: "a string", int: "an integer"}
_T = TypeVar("_T")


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


def _get_typed(source: Json, name: str, kind: type[_T]) -> _T | None:
    value = source.get(name)
    return None if value is None else _check_type(value, name, kind)


def _check_type(value: Any, name: str, kind: type[_T]) -> _T:
    if not isinstance(value, kind) or isinstance(value, bool):
        raise InvalidRequest(f"{name[:100]} is not {_TYPE_NAMES[kind]}")
    return value
