"""Defines the result of converting a canonical config: the project spec and its findings."""

from __future__ import annotations

from dataclasses import dataclass

from dray.compose.types import Build, Problem
from dray.model import ProjectSpec

__all__ = ["ConversionResult"]


@dataclass(frozen=True, slots=True)
class ConversionResult:
    """A project spec, with the errors and the unsupported or ignored keys of its conversion.

    Attributes:
        project: The desired state. Complete only when there are no `load_errors`.
        builds: What the client builds first, sorted by service.
        unsupported_keys: Unsupported keys and values, which make `dray up` refuse. With
            `allow_ignored` they are in `ignored_keys` instead.
        deploy_errors: Valid Compose that can be neither applied nor ignored, such as two services
            on one port, or a constraint that no node can meet. `dray up` always refuses.
        ignored_keys: What has no effect here, with the reason.
        load_errors: Mistakes below `x-dray`, whose meaning is dray's to define: the file is
            rejected.
    """

    project: ProjectSpec
    builds: tuple[Build, ...] = ()
    unsupported_keys: tuple[Problem, ...] = ()
    deploy_errors: tuple[Problem, ...] = ()
    ignored_keys: tuple[Problem, ...] = ()
    load_errors: tuple[Problem, ...] = ()
