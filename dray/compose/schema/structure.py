"""Validates a Compose tree against the table of keys and value types.

Every violation is reported with its position: unknown keys (with a suggestion), wrong types,
missing keys, and values outside a choice or a range.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final
lazy import difflib

from dray.compose.parse.tree import (
    MarkedDict,
    MarkedList,
    ProblemCollector,
    SourceMark,
    strip_marks,
)
from dray.compose.schema.keys import COMPOSE_FILE_TYPE
from dray.compose.schema.near_misses import suggest_extension
from dray.compose.schema.value_types import NAME_PATTERN, ValueType
from dray.compose.types import KeyPath

_NAME_REGEX = re.compile(NAME_PATTERN)
_TYPE_DESCRIPTIONS: Final = {
    "text": "a string",
    "number": "a number",
    "integer": "an integer",
    "boolean": "true or false",
    "null": "null",
}
_FORMS_CAST_FROM_STRING: Final = ("count", "flag", "float", "integer", "opt out")
_TYPO_SIMILARITY_MIN: Final = 0.7  # similarity above which a key counts as a typo
_TYPO_CANDIDATES_MAX: Final = 200  # known words that a wrong one is compared with
_QUOTED_LENGTH_MAX: Final = 40


def check_structure(tree: Any, problems: ProblemCollector) -> None:
    """Add to `problems` every place where a file's tree differs from the table of keys."""
    _check_value(tree, COMPOSE_FILE_TYPE, (), getattr(tree, "mark", None), problems)


def check_section(tree: MarkedDict, section: str, problems: ProblemCollector) -> bool:
    """Check one top-level section alone; return whether it is sound."""
    assert COMPOSE_FILE_TYPE.fields is not None
    before = problems.unpruned_count
    mark = tree.get_mark(section)
    _check_value(tree[section], COMPOSE_FILE_TYPE.fields[section], (section,), mark, problems)
    return problems.unpruned_count == before


def describe_value(value: object) -> str:
    """Describe a value and its type for an error message."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return f"{str(value).lower()}"
    if isinstance(value, dict):
        return "a mapping"
    if isinstance(value, list):
        return "a list"
    if isinstance(value, int | float):
        return f"the number {value}"
    text = str(value)
    excerpt = text[:_QUOTED_LENGTH_MAX] + "…" if len(text) > _QUOTED_LENGTH_MAX else text
    return f"the string {excerpt!r}"


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a hint that names the known word that is most like `word`, or nothing."""
    suggestion = _closest_match(word, known)
    return f"did you mean {suggestion!r}?" if suggestion else ""


def _closest_match(word: str, known: Iterable[str]) -> str:
    """Return the known word that is most like `word`, or nothing."""
    wanted = word.lower().replace("-", "_").replace(" ", "_")[:64]
    similar_length = (
        candidate for candidate in known if abs(len(candidate) - len(wanted)) <= len(wanted) // 2
    )
    chosen = itertools.islice(similar_length, _TYPO_CANDIDATES_MAX)
    by_normal_form = {candidate.lower().replace("-", "_"): candidate for candidate in chosen}
    close = difflib.get_close_matches(wanted, by_normal_form, n=1, cutoff=_TYPO_SIMILARITY_MIN)
    return by_normal_form[close[0]] if close else ""


def _check_value(
    value: Any,
    value_type: ValueType,
    path: KeyPath,
    mark: SourceMark | None,
    problems: ProblemCollector,
) -> None:
    if isinstance(value, MarkedDict) and value_type.fields is not None:
        _check_record(value, value_type, path, problems)
    elif isinstance(value, MarkedDict) and value_type.values is not None:
        _check_map(value, value_type, path, problems)
    elif isinstance(value, MarkedList) and value_type.items is not None:
        _check_list(value, value_type, path, problems)
    elif isinstance(value, MarkedDict | MarkedList) or not _is_allowed_scalar(
        value, value_type.scalars
    ):
        has_nbsp = isinstance(value, str) and "\xa0" in value  # `image:` and such a space
        hint = (
            "it contains a non-breaking space: replace it with a normal space"
            if has_nbsp
            else _hint_if_no_service(path)
        )
        problems.add(
            mark,
            path,
            f"must be {_describe_expected_type(value_type)}, not {describe_value(value)}",
            hint,
        )
    else:
        _check_scalar(value, value_type, path, mark, problems)


def _describe_expected_type(value_type: ValueType) -> str:
    words = []
    if value_type.is_mapping:
        words.append("a mapping")
    if value_type.items is not None:
        words.append("a list")
    scalars = dict.fromkeys(value_type.scalars)
    if value_type.form in _FORMS_CAST_FROM_STRING and len(scalars) > 1:
        del scalars["text"]  # taken because of variables; what they hold must be the other type
    words += [_TYPE_DESCRIPTIONS[name] for name in scalars]
    if len(words) == 1:
        return words[0]
    return f"{', '.join(words[:-1])} or {words[-1]}"


def _is_allowed_scalar(value: Any, types: tuple[str, ...]) -> bool:
    if isinstance(value, str):
        return "text" in types
    if value is None:
        return "null" in types
    if isinstance(value, bool):
        return "boolean" in types
    if isinstance(value, int) or value.is_integer():
        return "integer" in types or "number" in types
    return "number" in types


def _check_scalar(
    value: Any,
    value_type: ValueType,
    path: KeyPath,
    mark: SourceMark | None,
    problems: ProblemCollector,
) -> None:
    if isinstance(value, str):
        if value_type.choices and value not in value_type.choices:
            allowed = ", ".join(value_type.choices[:-1]) + (
                " or " if value_type.choices[1:] else ""
            )
            hint = did_you_mean(value, value_type.choices)
            message = f"must be {allowed}{value_type.choices[-1]}, not {describe_value(value)}"
            problems.add(mark, path, message, hint)
        elif value_type.pattern and re.search(value_type.pattern, value) is None:
            problems.add(mark, path, f"{value!r} is not a valid {path[-1]}")
    elif isinstance(value, int | float) and not isinstance(value, bool):
        if value_type.minimum is not None and value < value_type.minimum:
            problems.add(mark, path, f"must be {value_type.minimum} or more, not {value}")
        if value_type.maximum is not None and value > value_type.maximum:
            problems.add(mark, path, f"must be {value_type.maximum} or less, not {value}")


def _check_record(
    value: MarkedDict, value_type: ValueType, path: KeyPath, problems: ProblemCollector
) -> None:
    assert value_type.fields is not None
    for key, inner in value.items():
        field = value_type.fields.get(key)
        if field is not None:
            _check_value(inner, field, (*path, key), value.get_mark(key), problems)
        elif (
            not (key.startswith("x-") and value_type.allows_extension_keys)
            and value_type.form != "open"
        ):
            _report_unknown_key(value, key, value_type.fields, path, problems)
    for key in value_type.required:
        if problems.is_rejected((*path, key)):
            problems.reject(path)  # later stages count on its required keys
        elif key not in value:
            problems.add(value.mark, path, f"is missing the key {key!r}")


def _report_unknown_key(
    value: MarkedDict,
    key: str,
    fields: Mapping[str, ValueType],
    path: KeyPath,
    problems: ProblemCollector,
) -> None:
    suggestion = suggest_extension(key, path) or _closest_match(key, fields)
    hint = f"did you mean {suggestion!r}?" if suggestion else _misplaced_key_hint(key, path)
    if suggestion:
        if suggestion not in value:
            problems.suppress_missing_errors_under((*path, suggestion))
    elif len(path) > 2:
        problems.suppress_missing_errors_under(path)  # the key may stand for any that is missing
    problems.add(value.key_mark(key), (*path, key), "is not a known key", hint)


def _get_service_fields() -> Mapping[str, ValueType]:
    assert COMPOSE_FILE_TYPE.fields is not None
    services = COMPOSE_FILE_TYPE.fields["services"].values
    assert services is not None
    assert services.fields is not None
    return services.fields


def _hint_if_no_service(path: KeyPath) -> str:
    """Return a hint if what stands in the place of a service is named like one of its keys."""
    is_key = len(path) == 2 and path[0] == "services" and path[1] in _get_service_fields()
    return "it belongs in a service: indent it more" if is_key else ""


def _misplaced_key_hint(key: str, path: KeyPath) -> str:
    """Return a hint for a key that is known in another place."""
    assert COMPOSE_FILE_TYPE.fields is not None
    service_fields = _get_service_fields()
    if not path and key in service_fields:
        return "it belongs in a service"
    if len(path) == 2 and path[0] == "services":
        deploy = service_fields["deploy"].fields or {}
        if key in deploy:
            return "it belongs under deploy"
        if key in COMPOSE_FILE_TYPE.fields:
            return "it belongs at the top level of the file"
    if len(path) > 2 and path[0] == "services" and key in service_fields:
        return "it belongs directly in the service: indent it less"
    if not path:
        return "services belong under `services`, and extensions start with x-"
    return ""


def _check_map(
    value: MarkedDict, value_type: ValueType, path: KeyPath, problems: ProblemCollector
) -> None:
    assert value_type.values is not None
    for key, inner in value.items():
        if value_type.validates_key_names and _NAME_REGEX.fullmatch(key) is None:
            message = f"{key[:_QUOTED_LENGTH_MAX]!r} is not a valid name"
            hint = "a name may contain letters, digits and . _ -"
            problems.add(value.key_mark(key), (*path, key), message, hint)
            continue
        _check_value(inner, value_type.values, (*path, key), value.get_mark(key), problems)


def _check_list(
    value: MarkedList, value_type: ValueType, path: KeyPath, problems: ProblemCollector
) -> None:
    assert value_type.items is not None
    seen: set[object] = set()
    for index, inner in enumerate(value):
        _check_value(inner, value_type.items, (*path, index), value.get_mark(index), problems)
        if value_type.unique:
            name = repr(strip_marks(inner)) if isinstance(inner, MarkedDict | MarkedList) else inner
            if name in seen:
                problems.add(value.get_mark(index), (*path, index), "is in the list twice")
            seen.add(name)
