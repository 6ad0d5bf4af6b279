"""Validates `shared_with`, the patterns of the projects that may use something of this project."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from dray.compose.schema.xdray_keys import LIST_LENGTH_MAX, RESOURCE_SECTIONS, X_DRAY_KEY
from dray.model import ProjectSpec

__all__ = ["find_pattern_problem", "find_sharing_problems"]

_PROJECT_PATTERN: Final = re.compile(r"[a-z0-9_*?-]{1,63}")


def find_pattern_problem(patterns: Sequence[str]) -> tuple[str, str] | None:
    """Return the message and hint for an invalid list of project patterns, or None."""
    if len(patterns) > LIST_LENGTH_MAX:
        message = f"is shared with {len(patterns)} projects; the limit is {LIST_LENGTH_MAX}"
        return message, "use a pattern such as shop-*"
    for pattern in patterns:
        if _PROJECT_PATTERN.fullmatch(pattern) is None:
            return f"{pattern[:100]!r} is not a project name or pattern", "write shop or shop-*"
    return None


def find_sharing_problems(project: ProjectSpec) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield the path, message and hint of each resource with an invalid `shared_with`."""
    for section in RESOURCE_SECTIONS:
        for entry in getattr(project, section):
            path = (section, entry.key, X_DRAY_KEY, "shared_with")
            if entry.external and entry.shared_with:
                yield path, "cannot be combined with external", "set it in the owner's file"
            elif problem := find_pattern_problem(entry.shared_with):
                yield path, *problem
