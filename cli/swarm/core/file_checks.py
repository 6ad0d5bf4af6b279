"""Checks that a Compose file, which the user may have edited, can replace its Swarm stack."""

from __future__ import annotations

from collections.abc import Iterable

from dray.compose import Loaded, Rejected
from dray.model import ConstraintOp, ProjectSpec

__all__ = ["find_file_problems", "find_node_constrained_services"]


def find_file_problems(
    found: Loaded | Rejected, project: str, services: Iterable[str]
) -> tuple[str, ...]:
    """Return the problems that keep a file from replacing its stack.

    A service that was renamed would run on both sides at once, on the same data.

    Args:
        found: The result of loading the file.
        project: The project name that the stack must have.
        services: The stack's services that have not completed.
    """
    if isinstance(found, Rejected):
        return tuple(map(str, found.problems))
    problems = list(map(str, found.refusals))
    if found.project.name != project:
        problems.append(
            f"its project must be named {project} until it has moved, not {found.project.name}"
        )
    in_file = {service.name for service in found.project.services}
    problems += [
        f"{name} is not in the file, or has a profile there: keep it under this name "
        "until it has moved, or remove it from the Swarm first"
        for name in services
        if name not in in_file
    ]
    return tuple(problems)


def find_node_constrained_services(project: ProjectSpec) -> frozenset[str]:
    """Return the services that are constrained to particular nodes; role and platform aside."""
    return frozenset(
        service.name
        for service in project.services
        for constraint in service.placement.constraints
        if constraint.op is ConstraintOp.EQUAL
        and not constraint.key.startswith(("node.role", "node.platform"))
    )
