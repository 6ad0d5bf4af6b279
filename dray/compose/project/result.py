"""Defines the result of converting a canonical config: the project spec and its findings."""

from __future__ import annotations

from dataclasses import dataclass

from dray.compose.types import Build, Problem
from dray.model import ProjectSpec

__all__ = ["Projected"]


@dataclass(frozen=True, slots=True)
class Projected:
    """A project spec, with the errors and the unsupported or ignored keys of its conversion.

    Attributes:
        project: The desired state. Complete only when there are no `problems`.
        builds: What the client builds first, sorted by service.
        refusals: Unsupported keys and values, which make `dray up` refuse. With `allow_ignored`
            they are in `ignored` instead.
        faults: Valid Compose that can be neither applied nor ignored, such as two services on one
            port, or a constraint that no node can meet. `dray up` always refuses.
        ignored: What has no effect here, with the reason.
        problems: Mistakes below `x-dray`, whose meaning is dray's to define: the file is rejected.
    """

    project: ProjectSpec
    builds: tuple[Build, ...] = ()
    refusals: tuple[Problem, ...] = ()
    faults: tuple[Problem, ...] = ()
    ignored: tuple[Problem, ...] = ()
    problems: tuple[Problem, ...] = ()
