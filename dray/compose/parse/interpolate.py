"""Interpolates variables such as `${NAME:-default}`, and casts the results to their types.

`$NAME`, `${NAME}`, and with an operator: `-` and `:-` (a default), `?` and `:?` (an error), `+` and
`:+` (a replacement); with a colon an empty value counts as unset. Operands are interpolated in
turn, `$$` is a dollar sign.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from dray.compose.parse.scalars import parse_plain_scalar
from dray.compose.parse.tree import MarkedDict, MarkedList, ProblemCollector, SourceMark
from dray.compose.types import KeyPath
lazy from dray.compose.schema.keys import walk_types

VariableLookup = Callable[[str], str | None]
PositionedVariableLookup = Callable[
    [str, SourceMark | None, KeyPath], str | None
]  # also takes where it is used

NESTING_DEPTH_MAX: Final = 32  # operands inside operands
RESULT_LENGTH_MAX: Final = 1_048_576  # characters in one value after interpolation

_VARIABLE_NAME_PATTERN = re.compile(r"[_a-zA-Z][_a-zA-Z0-9]*", re.ASCII)
_FLOAT_PATTERN = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+\.?[0-9]*)(?:[eE][-+]?[0-9]{1,2})?", re.ASCII)
_FLOAT_LENGTH_MAX: Final = 64  # characters; no valid number is longer
_OPERATOR_PATTERN = re.compile(r":?[-+?]")


class InterpolationError(Exception):
    """Interpolation failed: the syntax is malformed, or a required variable is missing.

    Attributes:
        message: What is wrong.
        hint: What to do.
        redacted_message: The message without the template, which may be confidential.
    """

    def __init__(self, cause: str, hint: str = "", template: str = "") -> None:
        """Record the cause, the hint and the template."""
        shown = template if len(template) <= 80 else template[:80] + "…"
        self.message = f"{shown!r} {cause}" if template else cause
        super().__init__(self.message)
        self.hint = hint
        self.redacted_message = cause


class MissingVariable(InterpolationError):
    """A variable marked with `?` has no value."""

    def __init__(self, name: str, reason: str) -> None:
        """Name the variable, and the reason that the template gives."""
        message = f"required variable {name} is missing a value" + (f": {reason}" if reason else "")
        super().__init__(message, "set it, or add it to .env")
        self.name = name


def substitute_variables(
    template: str, lookup: VariableLookup, unset: set[str] | None = None, depth: int = 0
) -> str:
    """Return a string with its variables replaced.

    Args:
        lookup: Returns a variable's value, or None if it is not set.
        unset: Collects the names of unset variables, which expand to "".
        depth: How many operands this one is inside of.

    Raises:
        InterpolationError: It is malformed, or a variable marked with `?` is missing.
    """
    if "$" not in template:
        return template
    if depth > NESTING_DEPTH_MAX:
        raise InterpolationError(f"nests variables more than {NESTING_DEPTH_MAX} levels deep")
    parts: list[str] = []
    length = position = 0
    while (dollar := template.find("$", position)) >= 0:
        parts.append(template[position:dollar])
        text, position = _expand_variable(template, dollar, lookup, unset, depth)
        parts.append(text)
        length += len(text)
        if length > RESULT_LENGTH_MAX:
            raise InterpolationError(f"becomes longer than {RESULT_LENGTH_MAX:,} characters")
    parts.append(template[position:])
    return "".join(parts)


def _expand_variable(
    template: str, dollar: int, lookup: VariableLookup, unset: set[str] | None, depth: int
) -> tuple[str, int]:
    """Expand the variable at a dollar sign; return its value and the next offset."""
    start = dollar + 1
    following = template[start : start + 1]
    if following == "$":
        return "$", start + 1
    if following == "{":
        return _expand_braced_variable(template, start + 1, lookup, unset, depth)
    name = _VARIABLE_NAME_PATTERN.match(template, start)
    if name is None:
        return "$", start
    value = lookup(name[0])
    if value is None and unset is not None:
        unset.add(name[0])
    return value or "", name.end()


def _expand_braced_variable(
    template: str, start: int, lookup: VariableLookup, unset: set[str] | None, depth: int
) -> tuple[str, int]:
    malformed = InterpolationError(
        "contains a malformed variable", "write $$ for a dollar sign", template
    )
    match = _VARIABLE_NAME_PATTERN.match(template, start)
    if match is None:
        raise malformed
    name, position = match[0], match.end()
    value = lookup(name)
    if template[position : position + 1] == "}":
        if value is None and unset is not None:
            unset.add(name)
        return value or "", position + 1
    operator = _OPERATOR_PATTERN.match(template, position)
    end = _find_closing_brace(template, start) if operator else -1
    if operator is None or end < 0:
        raise malformed
    operand = template[operator.end() : end]
    is_given = value is not None and (value != "" or operator[0][0] != ":")
    kind = operator[0][-1]
    if kind == "+":
        return (
            substitute_variables(operand, lookup, unset, depth + 1) if is_given else value or ""
        ), end + 1
    if is_given:
        return value or "", end + 1
    text = substitute_variables(operand, lookup, unset, depth + 1)
    if kind == "-":
        return text, end + 1
    raise MissingVariable(name, text)


def _find_closing_brace(template: str, start: int) -> int:
    """Return the index of the brace that closes the one before `start`, on the same line.

    Braces inside are counted; if they do not balance, the last one of the line closes.
    """
    line_end = template.find("\n", start)
    limit = len(template) if line_end < 0 else line_end
    level = 1
    for index in range(start, limit):
        if template[index] == "{":
            level += 1
        elif template[index] == "}":
            level -= 1
            if level == 0:
                return index
    return template.rfind("}", start, limit)


def parse_boolean(text: str) -> bool | None:
    """Return the boolean that a string stands for where Compose expects one, or None."""
    lowered = text.lower()
    if lowered in ("true", "y", "yes", "on"):
        return True
    if lowered in ("false", "n", "no", "off"):
        return False
    return None


def parse_integer(text: str) -> int | None:
    """Return the integer of 64 bits that a string is in decimal, or None."""
    if re.fullmatch(r"[+-]?[0-9]{1,19}", text, re.ASCII) and -(2**63) <= int(text) < 2**63:
        return int(text)
    return None


def _parse_mask(text: str) -> int | None:
    """Return the integer that a string is in YAML, where a leading 0 means octal, or None."""
    value = parse_plain_scalar(text)
    return value if type(value) is int else None


def parse_float(text: str) -> float | None:
    """Return the finite number that a string is in decimal, or None."""
    return (
        float(text) if _FLOAT_PATTERN.fullmatch(text) and len(text) <= _FLOAT_LENGTH_MAX else None
    )


_PARSERS_AND_TYPE_NAMES: Final[Mapping[str, tuple[Callable[[str], object], str]]] = {
    "integer": (parse_integer, "an integer"),
    "mask": (_parse_mask, "a mask such as 027"),
    "float": (parse_float, "a number"),
    "boolean": (parse_boolean, "true or false"),
}

_CastTree = dict[str, Any]


@functools.cache
def _build_cast_tree() -> _CastTree:
    """Return the casts as nested mappings: key, `*` for any key or item, "" for the cast here."""
    root: _CastTree = {}
    for path, kind in walk_types():
        if kind.cast is not None:
            node = root
            for part in path:
                node = node.setdefault(part, {})
            node[""] = kind.cast
    return root


class _Interpolator:
    """One pass over a file's tree."""

    def __init__(
        self,
        lookup: PositionedVariableLookup,
        problems: ProblemCollector,
        unset: dict[str, SourceMark | None],
    ) -> None:
        self._lookup_variable = lookup
        self._problems = problems
        self._unset_variables = unset

    def visit(self, tree: Any, path: KeyPath, casts: _CastTree | None) -> None:
        if isinstance(tree, MarkedDict):
            for key, value in tree.items():
                inner = (casts.get(key) or casts.get("*")) if casts and key else None
                if isinstance(value, str):
                    tree[key] = self._interpolate_and_cast(
                        value, (*path, key), tree.get_mark(key), inner
                    )
                elif isinstance(value, (MarkedDict, MarkedList)):
                    self.visit(value, (*path, key), inner)
        elif isinstance(tree, MarkedList):
            inner = casts.get("*") if casts else None
            for index, value in enumerate(tree):
                if isinstance(value, str):
                    tree[index] = self._interpolate_and_cast(
                        value, (*path, index), tree.get_mark(index), inner
                    )
                elif isinstance(value, (MarkedDict, MarkedList)):
                    self.visit(value, (*path, index), inner)

    def _interpolate_and_cast(
        self, text: str, path: KeyPath, mark: SourceMark | None, casts: _CastTree | None
    ) -> Any:
        if "$" in text:
            unset: set[str] = set()
            try:
                text = substitute_variables(
                    text, lambda name: self._lookup_variable(name, mark, path), unset
                )
            except InterpolationError as error:
                self._problems.add(mark, path, error.message, error.hint)
                return text
            for name in unset:
                self._unset_variables.setdefault(name, mark)
        kind = casts.get("") if casts else None
        if kind is None:
            return text
        cast, expected = _PARSERS_AND_TYPE_NAMES[kind]
        value = cast(text)
        if value is None:
            self._problems.add(mark, path, f"{_truncate(text)!r} is not {expected}")
            return text
        return value


def _truncate(text: str) -> str:
    return text if len(text) <= 40 else text[:40] + "…"


def interpolate_tree(
    tree: Any,
    lookup: PositionedVariableLookup,
    problems: ProblemCollector,
    unset: dict[str, SourceMark | None],
) -> None:
    """Replace variables in every text value of a tree, and cast those that must not stay text.

    Args:
        tree: A file's content; changed in place. Keys are never touched.
        lookup: Returns the value of a variable that is used at a place; None if it is not set.
        problems: Collects malformed templates, missing variables and failed casts.
        unset: Collects variables without a value or default, and where they were used first.
    """
    _Interpolator(lookup, problems, unset).visit(tree, (), _build_cast_tree())
