"""Converts a normalised tree to the value types and layout that `docker compose config` prints.

Sizes become strings of bytes, durations look like "1m30s", and labels become string mappings. Zero,
false and empty values are omitted, as in Docker Compose.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from dray.compose.canonical.short_syntax import ShortSyntaxError, split_command
from dray.compose.parse.interpolate import parse_boolean, parse_float, parse_integer
from dray.compose.parse.scalars import format_scalar
from dray.compose.parse.tree import MarkedDict, MarkedList, ProblemCollector, SourceMark
from dray.compose.schema.keys import COMPOSE_FILE_TYPE
from dray.compose.schema.value_types import ValueType
from dray.compose.types import KeyPath
from dray.errors import DrayError
from dray.units import parse_bytes, parse_duration

_Converter: TypeAlias = Callable[[Any], Any]
_OMIT: Final = object()


class _InvalidValueError(Exception):
    """A value cannot be converted to its canonical type; the message says why."""


@dataclass(frozen=True, slots=True)
class _ConversionContext:
    problems: ProblemCollector
    keep_templates: bool

    def report_error(
        self, mark: SourceMark | None, path: KeyPath, message: str, hint: str = ""
    ) -> None:
        self.problems.add(mark, path, message, hint)


def convert_to_canonical_types(
    tree: MarkedDict, problems: ProblemCollector, *, keep_templates: bool = False
) -> MarkedDict:
    """Return a tree with canonical value types; extensions (x-…) are kept everywhere.

    Args:
        tree: A normalised tree.
        problems: Collects values that cannot get their final type.
        keep_templates: Leave values with a variable in them as they are.
    """
    result = _convert_record(
        tree, COMPOSE_FILE_TYPE, (), _ConversionContext(problems, keep_templates)
    )
    result.setdefault("services", MarkedDict(None))
    return result


def _convert_value(
    value: Any,
    value_type: ValueType,
    path: KeyPath,
    mark: SourceMark | None,
    context: _ConversionContext,
) -> Any:
    """Return a value in canonical form, or `_OMIT`."""
    converter = _CONVERTERS_BY_FORM.get(value_type.form)
    if converter is not None:
        if value is None and value_type.form not in _NULLABLE_FORMS:
            return _OMIT
        try:
            converted = converter(value)
        except (_InvalidValueError, DrayError) as error:
            if context.keep_templates and "$" in str(value):
                return value
            hint = error.hint if isinstance(error, DrayError) else ""
            context.report_error(mark, path, error.args[0], hint)
            return _OMIT
    elif value_type.form == "unprinted" or value is None:
        return _OMIT
    elif isinstance(value, MarkedDict):
        if value_type.fields is not None:
            return _convert_record(value, value_type, path, context)
        converted = _convert_map(value, value_type, path, context)
    elif isinstance(value, MarkedList):
        converted = _convert_list(value, value_type, path, context)
    else:
        converted = value
    if not value_type.prints_empty_value and (
        converted is _OMIT or not converted or (value_type.form, converted) == ("bytes", "0")
    ):
        return _OMIT
    return converted


def _convert_record(
    value: MarkedDict, value_type: ValueType, path: KeyPath, context: _ConversionContext
) -> MarkedDict:
    assert value_type.fields is not None
    result = MarkedDict(value.mark)
    for key in sorted(value):
        field = value_type.fields.get(key)
        if field is None:
            if key.startswith("x-"):
                result.copy_entry(key, value)
            continue
        converted = _convert_value(value[key], field, (*path, key), value.get_mark(key), context)
        if converted is not _OMIT:
            name = key.capitalize() if value_type.form == "capitals" else key
            result.put(name, converted, value.marks.get(key), value.key_marks.get(key))
    for key in value_type.always_printed_keys:
        if key not in result:
            child = value_type.fields[key]
            is_null = "null" in child.scalars
            result[key] = None if is_null else _convert_record(MarkedDict(None), child, (), context)
    return result


def _convert_map(
    value: MarkedDict, value_type: ValueType, path: KeyPath, context: _ConversionContext
) -> MarkedDict:
    assert value_type.values is not None
    result = MarkedDict(value.mark)
    for key in sorted(value):
        child = value[key]
        converted = _convert_value(
            child, value_type.values, (*path, key), value.get_mark(key), context
        )
        if converted is _OMIT:
            converted = None
        result.put(key, converted, value.marks.get(key), value.key_marks.get(key))
    return result


def _convert_list(
    value: MarkedList, value_type: ValueType, path: KeyPath, context: _ConversionContext
) -> MarkedList:
    assert value_type.items is not None
    result = MarkedList(value.mark)
    for index, child in enumerate(value):
        converted = _convert_value(
            child, value_type.items, (*path, index), value.get_mark(index), context
        )
        result.add("" if converted is _OMIT else converted, value.marks[index])
    return result


# ---- scalars -------------------------------------------------------------------------------------


def _to_string(value: Any) -> str:
    return format_scalar(value)


def _to_bool(value: Any) -> bool:
    if isinstance(value, bool):
        return value
    flag = parse_boolean(value) if isinstance(value, str) else None
    if flag is None:
        raise _InvalidValueError(f"{format_scalar(value)!r} is not true or false")
    return flag


def _false_or_omit(value: Any) -> Any:
    return False if not _to_bool(value) else _OMIT


def _to_integer(value: Any) -> int:
    number = parse_integer(value) if isinstance(value, str) else value
    if isinstance(number, float) and number.is_integer():
        number = int(number)
    if isinstance(number, bool) or not isinstance(number, int):
        raise _InvalidValueError(f"{format_scalar(value)!r} is not an integer")
    if not -(2**63) <= number < 2**63:
        raise _InvalidValueError(f"{number} is outside -2^63 to 2^63-1")
    return number


def _to_non_negative_integer(value: Any) -> int:
    number = _to_integer(value)
    if number < 0:
        raise _InvalidValueError(f"must be 0 or more, not {number}")
    return number


def _to_device_count(value: Any) -> int:
    if isinstance(value, str) and value.lower() == "all":
        return -1
    return _to_integer(value)


def _to_float(value: Any) -> float | int:
    number = parse_float(value) if isinstance(value, str) else value
    if isinstance(number, bool) or not isinstance(number, int | float):
        raise _InvalidValueError(f"{format_scalar(value)!r} is not a number")
    return _shortest_float32(float(number))


def _shortest_float32(number: float) -> float | int:
    """Return the shortest decimal with the same float32 value, as Docker Compose prints it."""
    try:
        packed = struct.pack("<f", number)
    except OverflowError:
        raise _InvalidValueError(f"{number} is too large") from None
    for digits in range(1, 10):
        short = float(f"{number:.{digits}g}")
        if struct.pack("<f", short) == packed:
            return int(short) if short.is_integer() and abs(short) < 2**53 else short
    return number


def _to_byte_count_string(value: Any) -> str:
    if isinstance(value, str) and value[:1] == "-":
        value = number if (number := parse_integer(value)) is not None else value
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, int) and -(2**63) <= value < 0:
        return str(value)
    return str(parse_bytes(value if isinstance(value, int) else format_scalar(value)))


def _to_duration(value: Any) -> Any:
    return format_go_duration(round(parse_duration(format_scalar(value)) * 1_000_000_000))


def format_go_duration(duration_ns: int) -> str:
    """Return a duration as Docker Compose prints it: "1m30s", "1h0m0s", "500ms", "0s"."""
    if duration_ns < 1_000_000_000:
        for unit, unit_ns in (("ms", 1_000_000), ("µs", 1_000), ("ns", 1)):
            if duration_ns >= unit_ns:
                whole, rest = divmod(duration_ns, unit_ns)
                return f"{_format_decimal(whole, rest, unit_ns)}{unit}"
        return "0s"
    minutes, rest_ns = divmod(duration_ns, 60_000_000_000)
    seconds, fraction_ns = divmod(rest_ns, 1_000_000_000)
    text = f"{_format_decimal(seconds, fraction_ns, 1_000_000_000)}s"
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours}h{minutes}m{text}"
    return f"{minutes}m{text}" if minutes else text


def _format_decimal(whole: int, rest: int, unit: int) -> str:
    digits = len(str(unit)) - 1
    return f"{whole}.{rest:0{digits}}".rstrip("0").rstrip(".") if rest else str(whole)


def _to_file_mode(value: Any) -> str:
    if isinstance(value, str):
        try:
            number = int(value, 8)
        except ValueError:
            raise _InvalidValueError(f"{value!r} is not an octal file mode") from None
    else:
        number = _to_integer(value)
    return f"0{number:o}"


def _to_ulimit(value: Any) -> Any:
    if not isinstance(value, MarkedDict):
        return _to_integer(value) or MarkedDict(None)
    result = MarkedDict(value.mark)
    for key in ("hard", "soft"):
        if key in value and (number := _to_integer(value[key])):
            result.put(key, number, value.marks.get(key), value.key_marks.get(key))
    return result


# ---- lists and mappings of strings ---------------------------------------------------------------


def _to_string_list(value: Any) -> MarkedList:
    if isinstance(value, MarkedList):
        return value
    result = MarkedList(None)
    result.add(format_scalar(value), None)
    return result


def _to_command(value: Any) -> Any:
    if value is None or isinstance(value, MarkedList):
        return value
    result = MarkedList(None)
    try:
        for word in split_command(format_scalar(value)):
            result.add(word, None)
    except ShortSyntaxError as error:
        raise _InvalidValueError(str(error)) from None
    return result


def _to_healthcheck_test(value: Any) -> MarkedList:
    if isinstance(value, MarkedList):
        return value
    result = MarkedList(None)
    for word in ("CMD-SHELL", format_scalar(value)):
        result.add(word, None)
    return result


def _to_mapping(value: Any, unset: str | None, *, strict: bool = False) -> MarkedDict:
    """Return `KEY=value` items or a mapping as a mapping of strings."""
    result = MarkedDict(getattr(value, "mark", None))
    if isinstance(value, MarkedDict):
        for key in sorted(value):
            child = value[key]
            text = unset if child is None else format_scalar(child)
            result.put(key, text, value.marks.get(key), value.key_marks.get(key))
        return result
    for index, item in enumerate(value):
        key, separator, text = format_scalar(item).partition("=")
        if strict and key[-1:].isspace():
            raise _InvalidValueError(f"variable {key!r} ends with a space")
        mark = value.marks[index]
        result.put(key, text if separator else unset, mark, mark)
    return result


def _to_variable_map(value: Any) -> MarkedDict:
    return _to_mapping(value, None, strict=True)


def _to_string_map(value: Any) -> MarkedDict:
    return _to_mapping(value, "")


def _to_map_of_lists(value: MarkedDict) -> MarkedDict:
    result = MarkedDict(value.mark)
    for key in sorted(value):
        child = value[key]
        items = MarkedList(value.marks.get(key))
        for item in child if isinstance(child, MarkedList) else [child]:
            items.add(format_scalar(item), value.marks.get(key))
        result.put(key, items, value.marks.get(key), value.key_marks.get(key))
    return result


def _to_extra_hosts(value: Any) -> MarkedList:
    """Return `HOST=ADDRESS` strings, sorted."""
    hosts: list[tuple[str, str, SourceMark | None]] = []
    if isinstance(value, MarkedDict):
        for host, addresses in value.items():
            texts = addresses if isinstance(addresses, MarkedList) else [addresses or ""]
            hosts += [(host, format_scalar(text), value.get_mark(host)) for text in texts]
    else:
        for index, item in enumerate(value):
            separator = "=" if "=" in item else ":"
            host, has_separator, rest = item.partition(separator)
            if not has_separator:
                raise _InvalidValueError(f"{item!r} has no address")
            hosts += [(host, address, value.get_mark(index)) for address in rest.split(",")]
    result = MarkedList(getattr(value, "mark", None))
    for host, address, mark in sorted(hosts, key=lambda entry: entry[:2]):
        if not host or ":" in host or "=" in host:
            raise _InvalidValueError(f"{host!r} is not a valid host name")
        is_bracketed = len(address) > 2 and address[0] == "[" and address[-1] == "]"
        result.add(f"{host}={address[1:-1] if is_bracketed else address}", mark)
    return result


def _to_ssh_keys(value: Any) -> MarkedList:
    result = MarkedList(getattr(value, "mark", None))
    for key, path in _to_mapping(value, "").items():
        if not path and key != "default":
            raise _InvalidValueError(f"{key!r} has no key file: write {key}=PATH")
        result.add(f"{key}={path}" if path else key, None)
    return result


_NULLABLE_FORMS: Final = frozenset({"command"})
_CONVERTERS_BY_FORM: Final[Mapping[str, _Converter]] = {
    "bytes": _to_byte_count_string,
    "command": _to_command,
    "count": _to_non_negative_integer,
    "device count": _to_device_count,
    "duration": _to_duration,
    "flag": _to_bool,
    "float": _to_float,
    "hosts": _to_extra_hosts,
    "integer": _to_integer,
    "labels": _to_string_map,
    "lists": _to_map_of_lists,
    "mode": _to_file_mode,
    "opt out": _false_or_omit,
    "options": _to_string_map,
    "pairs": _to_string_map,
    "ssh": _to_ssh_keys,
    "test": _to_healthcheck_test,
    "text": _to_string,
    "texts": _to_string_list,
    "ulimit": _to_ulimit,
    "variables": _to_variable_map,
}


# ---- views ---------------------------------------------------------------------------------------

_PRINTED_EXTENSIONS: Final = ("x-dray", "x-ports")  # what dray reads is part of what is printed
_SECTION_OMITTED_FROM_JSON: Final = "models"  # Docker Compose's JSON leaves it out


def json_view(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config as Docker Compose prints it in JSON.

    Extensions are shown at the top only, but for dray's own.
    """
    return {
        key: value if key.startswith("x-") else _without_extensions(value, (key,))
        for key, value in config.items()
        if key != _SECTION_OMITTED_FROM_JSON
    }


def _without_extensions(value: Any, path: tuple[str, ...]) -> Any:
    if isinstance(value, Mapping):
        has_user_keys = _has_user_defined_keys(path)
        return {
            key: _without_extensions(child, (*path, key))
            for key, child in value.items()
            if has_user_keys or not key.startswith("x-") or key in _PRINTED_EXTENSIONS
        }
    if isinstance(value, list):
        return [_without_extensions(child, (*path, "")) for child in value]
    return value


def _has_user_defined_keys(path: tuple[str, ...]) -> bool:
    """Return whether the mapping at a path has user-defined keys."""
    value_type: ValueType | None = COMPOSE_FILE_TYPE
    for key in path:
        if value_type is None:
            return True
        fields = value_type.fields or {}
        value_type = value_type.items if key == "" else fields.get(key, value_type.values)
    return value_type is None or value_type.fields is None


def yaml_view(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config as Docker Compose prints it in YAML: what is not set is left out."""
    result: dict[str, Any] = _omit_unset(config, ())
    return result


def _omit_unset(value: Any, path: tuple[str, ...]) -> Any:
    if isinstance(value, Mapping) and _has_user_defined_keys(path):
        return {key: _omit_unset(child, (*path, key)) for key, child in value.items()}
    if isinstance(value, Mapping):
        result = {}
        for key, child in value.items():
            if key in ("command", "entrypoint") and child is None:
                continue
            if key in ("ipam", "resources", "placement") and child == {}:
                continue
            if key == "exec" and child == {"command": None}:
                continue
            name = key.lower() if key in ("Path", "Rate", "Weight") else key
            result[name] = _omit_unset(child, (*path, key))
        return result
    if isinstance(value, list):
        return [_omit_unset(child, (*path, "")) for child in value]
    return value
