"""Finds objects as Docker's API does: by id, name or the beginning of an id, and by filters."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from dray.cli.docker_api.core.requests import parsed
from dray.cli.docker_api.core.values import Json
from dray.errors import InvalidRequest, NotFound

__all__ = ["Entry", "Filters", "find", "parse_filters", "select"]

Filters: TypeAlias = Mapping[str, frozenset[str]]
"""The values of each filter; an object matches one if it matches any of its values."""

_SHOWN_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class Entry:
    """One object of the API.

    Attributes:
        id: Its id.
        name: Its name.
        json: The object.
        traits: What else it can be found by, by the name of the filter: a text, or labels.
    """

    id: str
    name: str
    json: Json
    traits: Mapping[str, str | Mapping[str, str]] = field(default_factory=dict)


_Match: TypeAlias = Callable[[Entry, str, frozenset[str]], bool]


def _prefix(entry: Entry, key: str, values: frozenset[str]) -> bool:
    own = entry.id if key == "id" else entry.name
    return any(own.startswith(value) for value in values)


def _exact(entry: Entry, key: str, values: frozenset[str]) -> bool:
    return entry.traits.get(key) in values


def _name(entry: Entry, _: str, values: frozenset[str]) -> bool:
    return entry.name in values


def _labels(entry: Entry, key: str, values: frozenset[str]) -> bool:
    """Return whether all labels are there; one without a value may have any."""
    own = entry.traits.get(key)
    assert isinstance(own, Mapping)
    for value in values:
        name, equals, wanted = value.partition("=")
        if name not in own or (equals and wanted and own[name] != wanted):
            return False
    return True


def _part(entry: Entry, key: str, values: frozenset[str]) -> bool:
    """Return whether a value occurs in the id or name; ^ and $ stand for its ends."""
    own = f"^{entry.id if key == 'id' else entry.name}$"
    return any(value in own for value in values)


_COMMON: Final[Mapping[str, _Match]] = {"id": _prefix, "name": _prefix, "label": _labels}

# What each kind of object can be filtered by; other filters are refused, as Docker does.
_FILTERS: Final[Mapping[str, Mapping[str, _Match]]] = {
    "node": {**_COMMON, "node.label": _labels, "role": _exact, "membership": _exact},
    "service": {**_COMMON, "mode": _exact, "runtime": _exact},
    "task": {
        **_COMMON,
        "service": _exact,
        "node": _exact,
        "desired-state": _exact,
        "runtime": _exact,
        "_up-to-date": _exact,
    },
    "secret": {**_COMMON, "names": _name},
    "config": _COMMON,
    "network": {
        "id": _part,
        "name": _part,
        "label": _labels,
        "driver": _exact,
        "scope": _exact,
        "type": _exact,
        "dangling": _exact,
    },
}
_SAME: Final = {"1": "true", "0": "false"}


def parse_filters(text: str) -> Filters:
    """Return the filters of a query: `{"label": ["a=b"]}`, or `{"label": {"a=b": true}}`.

    Raises:
        InvalidRequest: The text is something else.
    """
    if not text:
        return {}
    try:
        found = parsed(text)
    except ValueError:
        found = None
    if not isinstance(found, dict) or not all(map(_is_values, found.values())):
        raise InvalidRequest(f"invalid filter {text[:_SHOWN_MAX]!r}")
    return {key: frozenset(values) for key, values in found.items() if values}


def _is_values(values: Any) -> bool:
    return isinstance(values, list | dict) and all(isinstance(value, str) for value in values)


def select(kind: str, entries: Iterable[Entry], filters: Filters) -> list[Entry]:
    """Return the entries that match all filters.

    Args:
        kind: What they are: "node", "service" …
        entries: All of them.
        filters: What is wanted.

    Raises:
        InvalidRequest: There is no such filter for them.
    """
    known = _FILTERS[kind]
    for key in filters:
        if key not in known:
            raise InvalidRequest(
                f"invalid filter '{key[:_SHOWN_MAX]}'", hint=f"one of {', '.join(sorted(known))}"
            )
    told = {
        key: frozenset(_SAME.get(value, value) for value in values)
        if key in ("_up-to-date", "dangling")
        else values
        for key, values in filters.items()
    }
    return [
        entry
        for entry in entries
        if all(known[key](entry, key, values) for key, values in told.items())
    ]


def find(kind: str, entries: Sequence[Entry], term: str) -> Entry:
    """Return the entry of an id or name, or the only one whose id begins so.

    Raises:
        NotFound: There is none.
        InvalidRequest: There are several.
    """
    for found in (
        [entry for entry in entries if entry.id == term],
        [entry for entry in entries if entry.name == term],
        [entry for entry in entries if term and entry.id.startswith(term)],
    ):
        if len(found) > 1:
            raise InvalidRequest(f"{kind} {term} is ambiguous: {len(found)} match")
        if found:
            return found[0]
    raise NotFound(f"{kind} {term[:_SHOWN_MAX]} not found")
