"""Redacts secrets and the values of variables from error messages, which end up in CI logs.

Messages quote the invalid value after interpolation. So the variables used at each
position are recorded, and a problem at that position shows `${NAME}` instead of their values.
Passwords that are written in the file itself are hidden as in all other output.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from dray.compose.parse.tree import SourceMark
from dray.compose.types import Problem

_QUOTED_TEXT_PATTERN: Final = re.compile(r"(?<!\w)(['\"])(.+?)(…?)\1(?!\w)")
_NAMED_VALUE_PATTERN: Final = re.compile(r"\.(?:environment|args|labels)\.(.+)")
_TEMPLATE_LINE_PATTERN: Final = re.compile(r"its line [0-9]+")
_REDACTED_LENGTH_MIN: Final = 4  # characters; shorter values would match the words of a message
_TRUNCATED_PREFIX_LENGTH_MAX: Final = 200  # characters that a message quotes before "…"


class Redactor:
    """Knows where confidential values were used."""

    def __init__(self) -> None:
        self._confidential_values_by_position: dict[SourceMark, dict[str, str]] = {}

    def record_substitution(self, mark: SourceMark | None, name: str, value: str) -> None:
        """Remember a substitution."""
        is_confidential = name != "COMPOSE_PROJECT_NAME"
        if mark is not None and is_confidential and len(value) >= _REDACTED_LENGTH_MIN:
            self._confidential_values_by_position.setdefault(mark, {})[name] = value

    def record_env_file_position(self, mark: SourceMark | None) -> None:
        """Remember the place that names an env file: its variables are reported there."""
        if mark is not None:
            self._confidential_values_by_position.setdefault(mark, {})

    def redact(self, problems: Iterable[Problem]) -> tuple[Problem, ...]:
        """Return the problems without confidential values."""
        return tuple(map(self._redact_problem, problems))

    def _redact_problem(self, problem: Problem) -> Problem:
        position = problem.position
        used = (
            self._confidential_values_by_position.get(
                (position.file, position.line, position.column)
            )
            if position
            else None
        )
        is_variable = used is not None and ".environment." in problem.path
        if "{{" in problem.message and (is_variable or problem.path.startswith("secrets.")):
            line = _TEMPLATE_LINE_PATTERN.match(problem.message)
            message = "has a malformed placeholder" + (f" in {line[0]}" if line else "")
            return replace(problem, message=message, hint="check each {{ in it")
        for name, value in sorted((used or {}).items(), key=lambda item: -len(item[1])):
            message, hint = (
                _replace_value_with_variable(text, name, value)
                for text in (problem.message, problem.hint)
            )
            problem = replace(problem, message=message, hint=hint)
        return _hide_literal_secrets(problem, [f"${{{name}}}" for name in used or ()])


def _hide_literal_secrets(problem: Problem, variables: Sequence[str]) -> Problem:
    """Hide the passwords in the values that a problem quotes, and name the variables in them."""
    named = _NAMED_VALUE_PATTERN.search(problem.path)

    def hide(match: re.Match[str]) -> str:
        quote, value, ellipsis = match.groups()
        from dray.utils.secret_text import HIDDEN, hide_secrets

        is_value = named and value != named[1] and value not in variables
        shown = HIDDEN if is_value else hide_secrets(value)
        lost = [text for text in variables if text in value and text not in shown]
        return f"{quote}{shown}{ellipsis}{quote}" + f" (with {', '.join(lost)})" * bool(lost)

    message, hint = (_QUOTED_TEXT_PATTERN.sub(hide, t) for t in (problem.message, problem.hint))
    return replace(problem, message=message, hint=hint)


def _replace_value_with_variable(text: str, name: str, value: str) -> str:
    """Replace a value, its beginning before "…", and quoted parts of it by `${name}`."""
    variable = f"${{{name}}}"
    escaped = repr(value + '"')[1:-2]  # as in single quotes
    for form in dict.fromkeys((value, escaped, escaped.replace("\\'", "'"))):
        text = text.replace(form, variable)
        for length in range(min(len(form), _TRUNCATED_PREFIX_LENGTH_MAX), 0, -1):
            if f"{form[:length]}…" in text:
                text = text.replace(f"{form[:length]}…", f"{variable}…")
                break

    def hide_part(match: re.Match[str]) -> str:
        is_part = len(match[2]) >= _REDACTED_LENGTH_MIN and (
            match[2] in value or match[2] in escaped
        )
        return f"a part of {variable}" if is_part else match[0]

    return _QUOTED_TEXT_PATTERN.sub(hide_part, text)
