"""Stop services without removing them: `dray start` starts them again."""

from __future__ import annotations

import argparse
import contextlib
from typing import TYPE_CHECKING

from dray.cli.commands.restart import add_arguments
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dray.client import Client
    from dray.views import Service

__all__ = ["add_arguments", "chosen_services", "run", "scale"]


def run(given: argparse.Namespace, context: Context) -> ExitCode:
    """Stop the services, and wait until their containers have ended."""
    import asyncio

    from dray.cli.command_line.targets import services_of

    project, names = services_of(given.services, given, context)
    return asyncio.run(_stop(given, context, project, names))


async def _stop(
    given: argparse.Namespace, context: Context, project: str, names: list[str]
) -> ExitCode:
    from dray.cli.connection import connected
    from dray.cli.wait.converged import has_ended
    from dray.model import JOB_KINDS, ServiceModeKind

    async with connected(context) as client:
        if names and (ended := await _end_runs(client, context, project, names)):
            names = [name for name in names if name not in ended]
            if not names:
                return ExitCode.CONVERGED
        found = await chosen_services(client, project, names)
        running, left = {}, []
        for name, service in found.items():
            mode = service.record.spec.mode
            if service.record.spec.dray.run is not None:
                context.warn(f"{name} keeps running: `dray stop {project}/{name}` stops it")
            elif mode.kind is ServiceModeKind.REPLICATED:
                if mode.replicas:
                    running[name] = 0
            elif mode.kind not in JOB_KINDS:
                left.append((name, "it runs on every node"))
            elif not has_ended(service):
                left.append((name, "it is a job that is still running"))
        for name, reason in left:
            hint = f"`dray down {project}/{name}` removes it"
            context.warn(f"{name} is not changed: {reason}; {hint}")
        status = await scale(client, context, given, project, running)
    return ExitCode.REFUSED if names and left and status is ExitCode.CONVERGED else status


async def _end_runs(
    client: Client, context: Context, project: str, names: list[str]
) -> frozenset[str]:
    """End the named runs, and those of named jobs that have nothing else; return their names.

    A service of which somebody runs a command is stopped like any other, and the command goes on.
    """
    from dray.errors import DrayError, ErrorCode, NotFound
    from dray.names import run_name

    try:
        jobs = (await client.list_jobs(project)).jobs
    except DrayError as error:
        if error.code is ErrorCode.UNIMPLEMENTED:  # that scheduler is of the last release
            return frozenset()
        raise
    ended: set[str] = set()
    for job in jobs:
        for run in job.runs:
            name = run_name(job.service, run.number)
            meant = {name, job.service if job.schedule else name} & set(names)
            if meant and run.number and run.exit_code is None:
                with contextlib.suppress(NotFound):  # it is over
                    await client.stop_run(project, name)
                context.warn(f"stopping {name}")
                ended |= meant
    return frozenset(ended)


async def chosen_services(client: Client, project: str, names: list[str]) -> dict[str, Service]:
    """Return services of a project by name.

    Args:
        client: The cluster.
        project: The project.
        names: Only these; empty: all.

    Raises:
        NotFound: There is no such service.
    """
    from dray.errors import NotFound

    listed = (await client.list_services(project)).services
    found = {each.record.spec.name: each for each in listed}
    if missing := [name for name in names if name not in found]:
        raise NotFound(f"there is no service {project}/{missing[0]}", hint="see `dray ps`")
    if not found:
        raise NotFound(f"there is no project {project} with services", hint="see `dray ls`")
    return {name: found[name] for name in names or sorted(found)}


async def scale(
    client: Client,
    context: Context,
    given: argparse.Namespace,
    project: str,
    replicas: Mapping[str, int],
) -> ExitCode:
    """Scale services, and wait for them as `given` says."""
    from dray.cli.views.changes import ChangesView
    from dray.cli.wait.converged import finish

    if not replicas:
        context.warn(f"nothing to {given.verb}")
        return ExitCode.CONVERGED
    reply = await client.scale_services(project, replicas)
    view = ChangesView(project, reply.revision, reply.services)
    return await finish(client, context, given, project, view)
