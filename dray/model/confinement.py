"""Defines the restrictions of a service revision in a tenant's project."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model.resources import ContainerLimits


@dataclass(frozen=True, slots=True)
class Confinement:
    """Marks a service revision in a tenant's project; it gets raw sockets only by `cap_add`.

    Attributes:
        is_by_tenant: A tenant chose its task spec.
        has_project_image: The revision's image must be one that the project has uploaded, or pulled
            with its own credentials.
        default_limits: For the limits that its task spec leaves open. They are no part of that
            spec, so a change of them replaces no task.
    """

    is_by_tenant: bool = False
    has_project_image: bool = False
    default_limits: ContainerLimits | None = None
