"""Looks up and filters objects as Docker's API does: by id, name, id prefix or `filters`."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from dray.docker_api.core.values import Json, parse_json
from dray.errors import InvalidRequest, NotFound

Filters: TypeAlias = Mapping[str, frozenset[str]]
"""The values of each filter; an object matches one if it matches any of its values."""

_QUOTED_INPUT_LENGTH_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class Entry:
    """One object of the API.

    Attributes:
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


def _match_network_labels(entry: Entry, key: str, values: frozenset[str]) -> bool:
    """Like `_match_labels`, but `name=` asks for an empty value."""
    labels = entry.filter_values.get(key)
    assert isinstance(labels, Mapping)
    return values <= {*labels, *(f"{name}={value}" for name, value in labels.items())}


def _match_pattern(entry: Entry, key: str, values: frozenset[str]) -> bool:
    """Return whether a regular expression occurs in the id or name; an invalid one does not."""
    identifier = entry.id if key == "id" else entry.name
    for value in values:
        with contextlib.suppress(re.error, OverflowError):  # an invalid pattern matches nothing
            if value == identifier or any(
                re.search(value, text) for text in {identifier, identifier.removeprefix("/")}
            ):
                return True
    return False


def _match_key_or_value(entry: Entry, key: str, values: frozenset[str]) -> bool:
    ids_by_name = entry.filter_values.get(key)
    assert isinstance(ids_by_name, Mapping)
    return not values.isdisjoint((*ids_by_name, *ids_by_name.values()))


def _match_up_to_date(entry: Entry, key: str, _: frozenset[str]) -> bool:
    """Docker does not look at this filter's value."""
    return entry.filter_values.get(key) == "true"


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
        "_up-to-date": _match_up_to_date,
    },
    "secret": {**_COMMON_FILTERS, "names": _match_name},
    "config": _COMMON_FILTERS,
    "container": {
        **_COMMON_FILTERS,
        "name": _match_pattern,
        "status": _match_exact,
        "health": _match_exact,
        "network": _match_key_or_value,
    },
    "network": {
        "id": _match_pattern,
        "name": _match_pattern,
        "label": _match_network_labels,
        "driver": _match_exact,
        "scope": _match_exact,
        "type": _match_exact,
        "dangling": _match_exact,
    },
}
_BOOLEAN_ALIASES: Final = {"1": "true", "0": "false"}
_TASK_STATES: Final = (
    "new", "pending", "assigned", "accepted", "preparing", "ready", "starting", "running",
    "complete", "shutdown", "failed", "rejected", "remove", "orphaned",
)  # fmt: skip
_CHOICES_BY_FILTER: Final = {
    "role": ("manager", "worker"),
    "membership": ("accepted", "pending"),
    "desired-state": _TASK_STATES,
    "type": ("builtin", "custom"),
    "dangling": ("true", "false"),
}
# Secrets and configs match if any of these filters does.
_IDENTIFIER_FILTERS: Final = frozenset({"id", "name", "names"})
# Python's matcher backtracks, so patterns are limited: few repetitions, and none of a group.
_PATTERN_LENGTH_MAX: Final = 256
_PATTERN_BRANCH_POINTS_MAX: Final = 3
_PATTERN_BRANCH_POINT: Final = re.compile(r"[*+?{(]")
_REPEATED_GROUP: Final = re.compile(r"\)[*+{]")


def parse_filters(text: str) -> Filters:
    """Return the filters of a query: `{"label": ["a=b"]}`, or `{"label": {"a=b": true}}`.

    Raises:
        InvalidRequest: The text is something else.
    """
    if text in ("", "null"):
        return {}
    try:
        decoded = parse_json(text)
    except ValueError:
        decoded = None
    if not isinstance(decoded, dict) or not all(map(_is_string_collection, decoded.values())):
        raise InvalidRequest(f"invalid filter {text[:_QUOTED_INPUT_LENGTH_MAX]!r}")
    return {key: frozenset(values) for key, values in decoded.items() if values}


def _is_string_collection(values: Any) -> bool:
    if values is None:
        return True
    return isinstance(values, list | dict) and all(isinstance(value, str) for value in values)


def filter_entries(kind: str, entries: Iterable[Entry], filters: Filters) -> list[Entry]:
    """Return the entries that match all filters.

    Args:
        kind: What they are: "node", "service" …

    Raises:
        InvalidRequest: There is no such filter for them, or it has an invalid value.
    """
    known = _FILTERS_BY_KIND[kind]
    for key in filters:
        if key not in known:
            raise InvalidRequest(
                f"invalid filter '{key[:_QUOTED_INPUT_LENGTH_MAX]}'",
                hint=f"one of {', '.join(sorted(known))}",
            )
    normalized = {key: _normalize_values(key, values) for key, values in filters.items()}
    if kind in ("network", "container"):
        _check_patterns((*filters.get("id", ()), *filters.get("name", ())))
    keys = {key for key, values in normalized.items() if values}
    alternatives = keys & _IDENTIFIER_FILTERS if kind in ("secret", "config") else set()

    def is_match(entry: Entry) -> bool:
        matched = {key for key in keys if known[key](entry, key, normalized[key])}
        return keys - alternatives <= matched and (not alternatives or bool(matched & alternatives))

    return list(filter(is_match, entries))


def _normalize_values(key: str, values: frozenset[str]) -> frozenset[str]:
    """Validate the values of a filter that has fixed choices; empty ones are dropped."""
    choices = _CHOICES_BY_FILTER.get(key)
    if choices is None:
        return values
    aliases = _BOOLEAN_ALIASES if key == "dangling" else {}
    normalized = frozenset(aliases.get(value, value.lower()) for value in values if value)
    if invalid := sorted(normalized.difference(choices)):
        raise InvalidRequest(
            f"invalid filter '{key}={invalid[0][:_QUOTED_INPUT_LENGTH_MAX]}'",
            hint=f"one of {', '.join(choices)}",
        )
    return normalized


def _check_patterns(patterns: Iterable[str]) -> None:
    for pattern in patterns:
        if (
            len(pattern) > _PATTERN_LENGTH_MAX
            or len(_PATTERN_BRANCH_POINT.findall(pattern)) > _PATTERN_BRANCH_POINTS_MAX
            or _REPEATED_GROUP.search(pattern)
        ):
            raise InvalidRequest(
                f"the filter {pattern[:_QUOTED_INPUT_LENGTH_MAX]!r} is too complex",
                hint=f"use at most {_PATTERN_LENGTH_MAX} characters and "
                f"{_PATTERN_BRANCH_POINTS_MAX} repetitions or groups, and repeat no group",
            )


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
