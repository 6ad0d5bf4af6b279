"""Defines the value types and built-in functions of Go templates.

Strings hold bytes that are not valid UTF-8 as `surrogateescape` characters.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final, TypeAlias
lazy import difflib
lazy from urllib.parse import quote_plus

from dray.templates.errors import TemplateError

OUTPUT_LENGTH_MAX: Final = 1_048_576  # characters of a result, and of each value on the way to it
PRINTF_WIDTH_MAX: Final = 100  # characters that printf pads to

_PRINTF_VERB_PATTERN: Final = re.compile(r"%([-+# 0]*)([0-9]*)(?:\.([0-9]*))?(.?)", re.DOTALL)
_INTEGER_FORMATS_BY_VERB: Final = {"d": "d", "x": "x", "X": "X", "o": "o", "b": "b"}
_GO_STRING_ESCAPES: Final = {
    "\\": "\\\\", '"': '\\"', "\a": "\\a", "\b": "\\b", "\f": "\\f", "\n": "\\n", "\r": "\\r",
    "\t": "\\t", "\v": "\\v",
}  # fmt: skip
_HTML_ESCAPE_TABLE: Final = str.maketrans(
    {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&#34;", "'": "&#39;", "\0": "\ufffd"}
)


class StructValue:
    """A struct value with named fields, such as `.Node`."""

    __slots__ = ("_fields",)

    def __init__(self, **fields: Value) -> None:
        """Hold fields by name."""
        self._fields = fields

    def get_field(self, name: str, path: str) -> Value:
        """Return a field.

        Args:
            path: How the template has written this group.

        Raises:
            TemplateError: There is no such field.
        """
        if name in self._fields:
            return self._fields[name]
        by_form = {key.lower(): key for key in self._fields}
        close = difflib.get_close_matches(name.lower()[:64], by_form, n=1)
        known = ", ".join(f"{path}.{key}" for key in self._fields)
        hint = f"did you mean {path}.{by_form[close[0]]}?" if close else f"valid fields: {known}"
        raise TemplateError(f"there is no {path}.{name}", hint)


Value: TypeAlias = "str | int | StructValue | Mapping[str, str] | None"
"""A template value; booleans are `bool`."""

Function: TypeAlias = Callable[..., Value]


def is_true(value: Value) -> bool:
    """Return whether a value counts as true: neither empty, nor zero, nor nil."""
    return isinstance(value, StructValue) or bool(value)


def format_value(value: Value) -> str:
    """Format a value for template output.

    Raises:
        TemplateError: It is a group of fields.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if value is None:
        return "<no value>"
    if isinstance(value, StructValue):
        raise TemplateError("is a struct, not a value", "select one of its fields")
    if isinstance(value, Mapping):
        return f"map[{' '.join(f'{key}:{text}' for key, text in sorted(value.items()))}]"
    return str(value)


def _is_number(value: Value) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _type_name(value: Value) -> str:
    if isinstance(value, bool):
        return "a boolean"
    kinds = {str: "a string", int: "a number", type(None): "nil"}
    return kinds.get(type(value), "a struct or map")


# ---- comparisons ---------------------------------------------------------------------------------


def _builtin_eq(*values: Value) -> bool:
    """Return whether the first value is one of the others."""
    if len(values) < 2:
        raise TemplateError("needs two values")
    first = values[0]
    for other in values[1:]:
        if isinstance(first, StructValue | Mapping) or isinstance(other, StructValue | Mapping):
            raise TemplateError("structs and maps cannot be compared")
        if None not in (first, other) and _type_name(first) != _type_name(other):
            text = next(operand for operand in (first, other) if not isinstance(operand, str))
            hint = (
                f'write "{format_value(text)}"'
                if "a string" in (_type_name(first), _type_name(other))
                else ""
            )
            raise TemplateError(
                f"{_type_name(first)} cannot be compared with {_type_name(other)}", hint
            )
        if first == other:
            return True
    return False


def _builtin_ne(*values: Value) -> bool:
    if len(values) != 2:
        raise TemplateError("needs two values")
    return not _builtin_eq(*values)


def _builtin_lt(*values: Value) -> bool:
    if len(values) != 2:
        raise TemplateError("needs two values")
    if _builtin_eq(*values):
        return False
    first, second = values
    if isinstance(first, str) and isinstance(second, str):
        return first < second
    if not isinstance(first, int) or not isinstance(second, int) or isinstance(first, bool):
        raise TemplateError(f"{_type_name(first)} cannot be ordered")
    return first < second


def _builtin_not(*values: Value) -> bool:
    if len(values) != 1:
        raise TemplateError("needs one value")
    return not is_true(values[0])


# ---- parts ---------------------------------------------------------------------------------------


def _builtin_index(*values: Value) -> Value:
    if not values:
        raise TemplateError("a value is missing")
    value, *keys = values
    for key in keys:
        if isinstance(value, Mapping) and isinstance(key, str):
            value = value.get(key, "")
        elif isinstance(value, str) and isinstance(key, int) and _is_number(key):
            value = _slice_utf8_bytes(value, key, key + 1)[0]
        else:
            raise TemplateError(f"{_type_name(value)} cannot be indexed by {_type_name(key)}")
    return value


def _builtin_slice(*values: Value) -> str:
    text, *ends = values or (None,)
    numbers = [end for end in ends if isinstance(end, int) and _is_number(end)]
    if not isinstance(text, str) or len(numbers) < len(ends) or len(ends) > 2:
        raise TemplateError("needs a string and up to two indexes")
    size_bytes = _builtin_len(text)
    begin, end = (*numbers, *(0, size_bytes)[len(numbers) :])
    return _slice_utf8_bytes(text, begin, end).decode(errors="surrogateescape")


def _slice_utf8_bytes(text: str, begin: int, end: int) -> bytes:
    data = text.encode(errors="surrogateescape")
    if not 0 <= begin <= end <= len(data):
        raise TemplateError(f"{begin} to {end} is outside a string of {len(data)} bytes")
    return data[begin:end]


def _builtin_len(*values: Value) -> int:
    if len(values) != 1 or not isinstance(values[0], str | Mapping):
        raise TemplateError("needs one string or map")
    value = values[0]
    return len(value.encode(errors="surrogateescape")) if isinstance(value, str) else len(value)


# ---- texts ---------------------------------------------------------------------------------------


def _builtin_print(*values: Value) -> str:
    """Concatenate values, with a space between two that are not strings."""
    text, before = "", ""
    for index, value in enumerate(values):
        is_text = isinstance(value, str)
        text += " " if index and not is_text and before != "text" else ""
        text += format_value(value)
        before = "text" if is_text else "other"
    return text


def _builtin_println(*values: Value) -> str:
    return " ".join(map(format_value, values)) + "\n"


def _builtin_printf(*values: Value) -> str:
    if not values or not isinstance(values[0], str):
        raise TemplateError("needs a format string first")
    arguments = list(values[1:])

    def expand_verb(found: re.Match[str]) -> str:
        flags, width, precision, verb = found.groups()
        if verb == "%":
            return "%"
        if not arguments:
            raise TemplateError(f"a value for {found[0]} is missing")
        text = _format_verb(arguments.pop(0), verb, flags, precision, found[0])
        size = int(width[:9] or 0)
        if size > PRINTF_WIDTH_MAX:
            raise TemplateError(f"{found[0]} is wider than {PRINTF_WIDTH_MAX}")
        if "-" in flags:
            return text.ljust(size)
        return text.zfill(size) if "0" in flags else text.rjust(size)

    text = _PRINTF_VERB_PATTERN.sub(expand_verb, values[0])
    if arguments:
        raise TemplateError(f"{len(arguments)} more arguments than the format string uses")
    return text


def _format_verb(value: Value, verb: str, flags: str, precision: str | None, directive: str) -> str:
    length = None if precision is None else int(precision[:9] or 0)
    if verb in _INTEGER_FORMATS_BY_VERB and isinstance(value, int) and not isinstance(value, bool):
        sign = "+" if "+" in flags else " " if " " in flags else ""
        return format(value, f"{sign}{'#' if '#' in flags else ''}{_INTEGER_FORMATS_BY_VERB[verb]}")
    if verb == "v":
        return format_value(value)[:length] if isinstance(value, str) else format_value(value)
    if verb == "t" and isinstance(value, bool):
        return format_value(value)
    if isinstance(value, str):
        match verb:
            case "s":
                return value[:length]
            case "q":
                return f'"{_escape_go_string(value[:length])}"'
            case "x" | "X":
                digits = value.encode(errors="surrogateescape")[:length].hex()
                return digits if verb == "x" else digits.upper()
    if verb not in "vtsqxXdob" or not verb:
        raise TemplateError(f"{directive} is not supported", "write %s, %d or %v")
    raise TemplateError(
        f"{directive} cannot format {_type_name(value)}", "write %s" if verb == "d" else "write %v"
    )


def _escape_go_string(text: str) -> str:
    """Return a string as Go writes it between quotes."""
    return "".join(
        _GO_STRING_ESCAPES.get(char) or (char if char.isprintable() else f"\\x{ord(char):02x}")
        for char in text
    )


def _builtin_join(*values: Value) -> str:
    """Join strings with the first one; Swarm adds it to the language."""
    texts = [value for value in values if isinstance(value, str)]
    if not texts or len(texts) < len(values):
        raise TemplateError("needs strings, with the separator first")
    if len(texts[0]) * len(texts) > OUTPUT_LENGTH_MAX:
        raise TemplateError(f"the result has more than {OUTPUT_LENGTH_MAX} characters")
    return texts[0].join(texts[1:])


BUILTIN_FUNCTIONS: Final[Mapping[str, Function]] = {
    "and": lambda *values: None,  # `execute` evaluates both itself, to short-circuit
    "or": lambda *values: None,
    "not": _builtin_not,
    "eq": _builtin_eq,
    "ne": _builtin_ne,
    "lt": _builtin_lt,
    "ge": lambda *values: not _builtin_lt(*values),
    "gt": lambda *values: not (_builtin_lt(*values) or _builtin_eq(*values)),
    "le": lambda *values: _builtin_lt(*values) or _builtin_eq(*values),
    "index": _builtin_index,
    "slice": _builtin_slice,
    "len": _builtin_len,
    "print": _builtin_print,
    "println": _builtin_println,
    "printf": _builtin_printf,
    "html": lambda *values: _builtin_print(*values).translate(_HTML_ESCAPE_TABLE),
    "urlquery": lambda *values: quote_plus(_builtin_print(*values), errors="surrogateescape"),
    "join": _builtin_join,
}
"""By name. Each takes any number of values, and raises `TemplateError` for unsuitable ones."""
