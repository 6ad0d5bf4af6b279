"""Applies the command line's service selection and `--scale` overrides to a project. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence

from dray.errors import UsageError
from dray.model import ProjectSpec, ServiceModeKind
from dray.names import pre_start_name

__all__ = ["apply_scale_overrides", "select_services"]


def select_services(
    project: ProjectSpec, names: Sequence[str], *, with_dependencies: bool = True
) -> ProjectSpec:
    """Return a project with only the named services and, by default, all they depend on.

    The steps of their `pre_start` are always part of them.

    Raises:
        UsageError: There is no service of a name.
    """
    services = {service.name: service for service in project.services}
    _check_services_exist(project, names)
    wanted: set[str] = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        if name in wanted or name not in services:
            continue
        wanted.add(name)
        others = [dependency.service for dependency in services[name].depends_on]
        steps = {pre_start_name(name, number) for number in range(1, len(others) + 1)}
        pending += [other for other in others if with_dependencies or other in steps]
    kept = tuple(service for service in project.services if service.name in wanted)
    # The cluster keeps the policies of the other services' bind mounts.
    backups = tuple(
        policy
        for policy in project.backups
        if not policy.is_bind or any(map(policy.is_mounted_by, kept))
    )
    return dataclasses.replace(project, services=kept, backups=backups)


def apply_scale_overrides(project: ProjectSpec, replicas: Mapping[str, int]) -> ProjectSpec:
    """Return a project with other numbers of replicas, by service.

    Raises:
        UsageError: There is no service of a name, or it has no such number.
    """
    _check_services_exist(project, replicas)
    services = []
    for service in project.services:
        if service.name in replicas:
            if service.mode.kind is not ServiceModeKind.REPLICATED:
                kind = service.mode.kind.name.lower().replace("_", "-")
                raise UsageError(
                    f"service {service.name} is {kind}; only replicated services can be scaled"
                )
            service = service.scaled(replicas[service.name])
        services.append(service)
    return dataclasses.replace(project, services=tuple(services))


def _check_services_exist(project: ProjectSpec, names: Iterable[str]) -> None:
    known = sorted(service.name for service in project.services)
    if unknown := sorted(set(names) - set(known)):
        raise UsageError(
            f"there is no service {unknown[0]!r} in project {project.name}",
            hint=f"its services: {', '.join(known) or 'none'}",
        )
