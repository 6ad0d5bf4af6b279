"""Matches paths against patterns in the syntax of `.dockerignore`. Pure.

A pattern can take exponential time, so a daemon matches those of users only in a worker process.
"""

from __future__ import annotations

import functools
import posixpath
import re
from collections.abc import Sequence


def parse_ignore_file(text: str) -> list[str]:
    """Return the patterns of a `.dockerignore` file."""
    lines = text.removeprefix("\ufeff").split("\n")
    return [line for line in lines if line.strip() and not line.startswith("#")]


def matches_patterns(path: str, patterns: Sequence[str]) -> bool:
    """Return whether patterns match a path: the last one that does decides.

    Raises:
        re.PatternError: A pattern has an invalid range of characters.
    """
    for text in reversed(patterns):
        expression, is_exception = _compile_pattern(text)
        if expression.fullmatch(path):
            return not is_exception
    return False


@functools.lru_cache(maxsize=4_096)
def _compile_pattern(text: str) -> tuple[re.Pattern[str], bool]:
    """Return an expression that also matches all below what it names, and whether it has a `!`."""
    pattern = text.strip()
    rest = posixpath.normpath(pattern.removeprefix("!").strip()).strip("/")
    parts: list[str] = []
    while rest:
        if rest.startswith("**"):
            # For Docker, "**.md" is any path with that end, but "docs/**.md" is "docs/**/.md".
            is_suffix = not parts and not re.search(r"^/|[*?[\\]", rest[2:])
            rest = rest[2:].removeprefix("/")
            part = ".*" if is_suffix or not rest else "(?:.*/)?"
        elif rest[0] == "[" and "]" in rest[2:]:
            end = rest.index("]", 2) + 1
            part, rest = rest[:end], rest[end:]
        elif rest[0] == "\\" and rest[1:]:
            part, rest = re.escape(rest[1]), rest[2:]
        else:
            part, rest = {"*": "[^/]*", "?": "[^/]"}.get(rest[0], re.escape(rest[0])), rest[1:]
        parts.append(part)
    return re.compile(f"{''.join(parts)}(?:/.*)?", re.DOTALL), pattern.startswith("!")
