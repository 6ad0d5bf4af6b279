"""Implements `load`, which turns Compose files into a project spec."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.compose.canonical.config import ReadResult, read_project
from dray.compose.project import Projected, to_project
from dray.compose.types import FileSystem, Loaded, LoadRequest, Position, Problem, Rejected

__all__ = ["load", "problems_of", "project_of", "refusals_of"]

_NOWHERE: Final = Position("", 0, 0)


def load(request: LoadRequest, files: FileSystem) -> Loaded | Rejected:
    """Read Compose files and return the project, or every problem that was found.

    Never raises for invalid input. Time and memory are bounded; see `yaml_text` and `session`.

    Args:
        request: What to load, and how.
        files: Where files are read.
    """
    reading = read_project(request, files)
    canonical = reading.canonical
    if canonical is None or (reading.problems and not request.interpolate):
        return Rejected(reading.sorted_problems())
    projected = project_of(reading, request)
    if problems := problems_of(reading, projected):
        return Rejected(problems)
    return Loaded(
        projected.project,
        canonical.config,
        builds=projected.builds,
        refusals=refusals_of(projected),
        ignored=projected.ignored,
        warnings=canonical.warnings,
        used_files=canonical.used_files,
        local_sources=canonical.local_sources,
    )


def project_of(reading: ReadResult, request: LoadRequest) -> Projected:
    """Convert the canonical config to a project, for both `load` and `dray config`."""
    canonical, redact = reading.canonical, reading.redactor.redact
    assert canonical is not None
    projected = to_project(
        canonical,
        allow_ignored=request.allow_ignored,
        awaited=canonical.awaited,
        is_stack=canonical.is_stack,
    )
    return replace(
        projected,
        refusals=redact(projected.refusals),
        faults=redact(projected.faults),
        ignored=redact(projected.ignored),
        problems=redact(projected.problems),
    )


def problems_of(reading: ReadResult, projected: Projected) -> tuple[Problem, ...]:
    """Return all problems of files that are rejected; empty if they are accepted.

    Faults are reported along with them, unless they are only consequences. Unsupported keys do not
    count as problems.
    """
    problems = reading.problems
    if not problems and not projected.problems:
        return ()
    problems.add_after_pruning((*projected.problems, *projected.faults))
    return reading.sorted_problems()


def refusals_of(projected: Projected) -> tuple[Problem, ...]:
    """Return the faults and unsupported settings, sorted by position."""
    return tuple(sorted((*projected.faults, *projected.refusals), key=_sort_key))


def _sort_key(problem: Problem) -> tuple[bool, Position, str]:
    place = problem.position
    return (place is None, place or _NOWHERE, problem.path)
