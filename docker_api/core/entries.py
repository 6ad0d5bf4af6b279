"""Looks up and filters objects as Docker's API does: by id, name, id prefix or `filters`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from dray.docker_api.core.requests import parse_json
from dray.docker_api.core.values import Json
from dray.errors import InvalidRequest, NotFound

__all__ = ["Entry", "Filters", "filter_entries", "find_entry", "parse_filters"]

Filters: TypeAlias = Mapping[str, frozenset[str]]
"""The values of each filter; an object matches one if it matches any of its values."""

_QUOTED_INPUT_LENGTH_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class Entry:
    """One object of the API.

    Attributes:
        id: Its id.
        name: Its name.
        json: The object.
        filter_values: What else it can be found by, by the name of the filter: a text, or labels.
    """

    id: str
    name: str
    json: Json
    filter_values: Mapping[str, str | Mapping[str, str]] = field(default_factory=dict)


_FilterMatcher: TypeAlias = Callable[[Entry, str, frozenset[str]], bool]


def _match_prefix(entry: Entry, key: str, values: frozenset[str]) -> bool:
    identifier = entry.id if key == "id" else entry.name
    return any(identifier.startswith(value) for value in values)


def _match_exact(entry: Entry, key: str, values: frozenset[str]) -> bool:
    return entry.filter_values.get(key) in values


def _match_name(entry: Entry, _: str, values: frozenset[str]) -> bool:
    return entry.name in values


def _match_labels(entry: Entry, key: str, values: frozenset[str]) -> bool:
    """Return whether all labels are there; one without a value may have any."""
    labels = entry.filter_values.get(key)
    assert isinstance(labels, Mapping)
    for value in values:
        name, equals, wanted = value.partition("=")
        if name not in labels or (equals and wanted and labels[name] != wanted):
            return False
    return True


def _match_substring(entry: Entry, key: str, values: frozenset[str]) -> bool:
    """Return whether a value occurs in the id or name; ^ and $ stand for its ends."""
    anchored = f"^{entry.id if key == 'id' else entry.name}$"
    return any(value in anchored for value in values)


_COMMON_FILTERS: Final[Mapping[str, _FilterMatcher]] = {
    "id": _match_prefix,
    "name": _match_prefix,
    "label": _match_labels,
}

# What each kind of object can be filtered by; other filters are refused, as Docker does.
_FILTERS_BY_KIND: Final[Mapping[str, Mapping[str, _FilterMatcher]]] = {
    "node": {
        **_COMMON_FILTERS,
        "node.label": _match_labels,
        "role": _match_exact,
        "membership": _match_exact,
    },
    "service": {**_COMMON_FILTERS, "mode": _match_exact, "runtime": _match_exact},
    "task": {
        **_COMMON_FILTERS,
        "service": _match_exact,
        "node": _match_exact,
        "desired-state": _match_exact,
        "runtime": _match_exact,
        "_up-to-date": _match_exact,
    },
    "secret": {**_COMMON_FILTERS, "names": _match_name},
    "config": _COMMON_FILTERS,
    "network": {
        "id": _match_substring,
        "name": _match_substring,
        "label": _match_labels,
        "driver": _match_exact,
        "scope": _match_exact,
        "type": _match_exact,
        "dangling": _match_exact,
    },
}
_BOOLEAN_ALIASES: Final = {"1": "true", "0": "false"}


def parse_filters(text: str) -> Filters:
    """Return the filters of a query: `{"label": ["a=b"]}`, or `{"label": {"a=b": true}}`.

    Raises:
        InvalidRequest: The text is something else.
    """
    if not text:
        return {}
    try:
        decoded = parse_json(text)
    except ValueError:
        decoded = None
    if not isinstance(decoded, dict) or not all(map(_is_string_collection, decoded.values())):
        raise InvalidRequest(f"invalid filter {text[:_QUOTED_INPUT_LENGTH_MAX]!r}")
    return {key: frozenset(values) for key, values in decoded.items() if values}


def _is_string_collection(values: Any) -> bool:
    return isinstance(values, list | dict) and all(isinstance(value, str) for value in values)


def filter_entries(kind: str, entries: Iterable[Entry], filters: Filters) -> list[Entry]:
    """Return the entries that match all filters.

    Args:
        kind: What they are: "node", "service" …
        entries: All of them.
        filters: What is wanted.

    Raises:
        InvalidRequest: There is no such filter for them.
    """
    known = _FILTERS_BY_KIND[kind]
    for key in filters:
        if key not in known:
            raise InvalidRequest(
                f"invalid filter '{key[:_QUOTED_INPUT_LENGTH_MAX]}'",
                hint=f"one of {', '.join(sorted(known))}",
            )
    normalized = {
        key: frozenset(_BOOLEAN_ALIASES.get(value, value) for value in values)
        if key in ("_up-to-date", "dangling")
        else values
        for key, values in filters.items()
    }
    return [
        entry
        for entry in entries
        if all(known[key](entry, key, values) for key, values in normalized.items())
    ]


def find_entry(kind: str, entries: Sequence[Entry], term: str) -> Entry:
    """Return the entry of an id or name, or the only one whose id begins so.

    Raises:
        NotFound: There is none.
        InvalidRequest: There are several.
    """
    for matches in (
        [entry for entry in entries if entry.id == term],
        [entry for entry in entries if entry.name == term],
        [entry for entry in entries if term and entry.id.startswith(term)],
    ):
        if len(matches) > 1:
            raise InvalidRequest(f"{kind} {term} is ambiguous: {len(matches)} match")
        if matches:
            return matches[0]
    raise NotFound(f"{kind} {term[:_QUOTED_INPUT_LENGTH_MAX]} not found")
