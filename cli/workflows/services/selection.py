"""Selects the deployed services that `scale`, `pause`, `rm` and the listings act on."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from dray.errors import DrayError, NotFound
lazy from dray.cli.workflows.compose.deployed_comparison import read_selection

if TYPE_CHECKING:
    import argparse

    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.model import ServiceSpec
    from dray.views import Service


async def fetch_services(client: Client, project: str) -> dict[str, Service]:
    """Return the services of a project by name; none if it is not deployed."""
    try:
        listed = (await client.list_services(project)).services
    except NotFound:
        return {}
    return {service.record.spec.name: service for service in listed}


async def fetch_selected(
    client: Client, args: argparse.Namespace, context: Context, project: str, names: Sequence[str]
) -> dict[str, Service]:
    """Return the named services; without names, the runs and those that the file selects."""
    deployed = await fetch_services(client, project)
    file, includes_orphans = await read_selection(args, context, project)
    declared = (*file.services, *file.inactive_services) if file else ()
    services = select_services(project, deployed, names, declared)
    if file is None or names or includes_orphans:
        return services
    active = set(file.services)
    return {n: item for n, item in services.items() if n in active or item.record.spec.dray.run}


async def warn_of_unknown_project(client: Client, context: Context, project: str) -> None:
    """Explain an empty list of events or volumes. It is no error, since both outlive a project."""
    if project:
        try:
            await client.get_project(project, with_environment=False)
        except DrayError as error:  # the list itself has succeeded
            if isinstance(error, NotFound):
                context.warn(f"warning: {error.message}; see `dray ls`")


def select_services(
    project: str,
    services: Mapping[str, Service],
    names: Sequence[str],
    declared: Iterable[str] = (),
) -> dict[str, Service]:
    """Return the named services, or all. Those that are only `declared` in a file are skipped.

    Raises:
        NotFound: There is no such service or project.
    """
    known = {*services, *declared}
    if not known:
        raise NotFound(
            f"there is no project {project} with services",
            hint="see `dray ls`",
            context={"missing": "project"},
        )
    if missing := [name for name in names if name not in known]:
        raise NotFound(f"there is no service {project}/{missing[0]}", hint="see `dray ps`")
    return {name: services[name] for name in names or sorted(services) if name in services}


def find_dependencies(services: Mapping[str, Service], names: Iterable[str]) -> dict[str, Service]:
    """Return the deployed services that the named ones depend on, directly or not."""
    dependencies = {}
    queue = [name for name in names if name in services]
    for name in queue:
        for dependency in services[name].record.spec.depends_on:
            if (other := dependency.service) in services and other not in dependencies:
                dependencies[other] = services[other]
                queue.append(other)
    return dependencies


def list_stopped_replicas(services: Iterable[Service]) -> dict[str, int]:
    """Return the replica counts that undo `dray stop`, for the services that it has stopped."""
    records = (service.record for service in services)
    return {r.spec.name: r.stopped_replicas for r in records if r.stopped_replicas}


def list_pre_start_steps(specs: Iterable[ServiceSpec]) -> set[str]:
    """Return the names of the jobs that stand for the `pre_start` steps of these services."""
    from dray.names import pre_start_name

    return {pre_start_name(s.name, n + 1) for s in specs for n in range(len(s.depends_on))}
