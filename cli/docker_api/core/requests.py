"""Reads values of a request; what has another type than the API says is refused by its name."""

from __future__ import annotations

import json
from typing import Any, Final, TypeVar

from dray.cli.docker_api.core.values import Json
from dray.errors import InvalidRequest

__all__ = ["Fields", "json_of", "parsed", "part", "parts", "text", "text_map", "texts", "whole"]

_WORDS: Final = {dict: "an object", list: "a list", str: "a text", int: "a whole number"}
_T = TypeVar("_T")


class Fields(dict[str, Any]):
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


def parsed(source: str | bytes, objects: type[dict[str, Any]] = dict) -> Any:
    """Return the value of JSON that a client has written, with `objects` for its objects.

    Raises:
        ValueError: It is not JSON, is nested too deep, or holds what is not text.
    """
    try:
        found = json.loads(source, object_pairs_hook=objects)
        json.dumps(found, ensure_ascii=False).encode()
    except RecursionError:
        raise ValueError("it is nested too deep") from None
    except UnicodeEncodeError:
        raise ValueError("it contains half of a surrogate pair, which is not text") from None
    return found


def json_of(body: bytes) -> Json:
    """Return the object that a request holds.

    Raises:
        InvalidRequest: It holds none.
    """
    try:
        found = parsed(body, Fields)
    except ValueError as error:
        raise InvalidRequest(f"the request is not JSON: {error}") from error
    return _checked(found, "the request", dict)


def part(source: Json, name: str) -> Json:
    """Return an object; one that is missing or null is empty."""
    found: Json = _typed(source, name, dict) or {}
    return found


def parts(source: Json, name: str) -> list[Json]:
    """Return a list of objects."""
    return [_checked(each, f"an item of {name}", dict) for each in _typed(source, name, list) or ()]


def text(source: Json, name: str) -> str:
    """Return a text; one that is missing is empty."""
    return _typed(source, name, str) or ""


def texts(source: Json, name: str) -> list[str]:
    """Return a list of texts."""
    return [_checked(each, f"an item of {name}", str) for each in _typed(source, name, list) or ()]


def text_map(source: Json, name: str) -> dict[str, str]:
    """Return an object of texts."""
    return {key: _checked(each, f"{name}.{key}", str) for key, each in part(source, name).items()}


def whole(source: Json, name: str) -> int | None:
    """Return a whole number, if there is one."""
    return _typed(source, name, int)


def _typed(source: Json, name: str, kind: type[_T]) -> _T | None:
    found = source.get(name)
    return None if found is None else _checked(found, name, kind)


def _checked(found: Any, name: str, kind: type[_T]) -> _T:
    if not isinstance(found, kind) or isinstance(found, bool):
        raise InvalidRequest(f"{name[:100]} is not {_WORDS[kind]}")
    return found
