"""Set the number of replicas of services."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_format_flag, add_wait_flags
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, are_declared, parse_target
from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.views import Service

EXAMPLES = {"dray scale shop/web=5 shop/worker=2": "scale two services at once"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "scales", nargs="+", metavar="[PROJECT/]SERVICE=REPLICAS", help="the new replica counts"
    )
    add_project_flags(parser)
    parser.add_argument(
        "--no-deps",
        action="store_true",
        help="do not mention the stopped services that they depend on",
    )
    add_wait_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Scale the services, and wait for them to converge."""
    import asyncio

    return asyncio.run(_scale_services(args, context))


async def _scale_services(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.services.selection import (
        fetch_services,
        find_dependencies,
        list_stopped_replicas,
    )
    from dray.cli.workflows.wait.converged import report_changes_and_wait
    from dray.cli.workflows.wait.pre_stop_failures import HookWatch
    from dray.cli.workflows.wait.stopped import check_tasks_stopped, list_tasks_to_stop

    project, replicas = _parse_replica_counts(args, context)
    async with open_client(context) as client:
        stopped = [name for name, count in replicas.items() if not count and not args.detach]
        tasks = await list_tasks_to_stop(client, project, stopped)
        deployed = await fetch_services(client, project)
        _note_differences(args, context, deployed, replicas)
        if not args.no_deps:
            running = [name for name, count in replicas.items() if count]
            dependencies = find_dependencies(deployed, running)
            for name in sorted(list_stopped_replicas(dependencies.values()).keys() - replicas):
                context.warn(f"note: {name} stays stopped; `dray start {project}/{name}` starts it")
        hooks = await HookWatch.begin(client, project)
        reply = await client.scale_services(project, replicas, stays_stopped=True)
        view = ChangesView(project, reply.revision, reply.services)
        status = await report_changes_and_wait(
            client, context, args, project, view, is_scaling=True
        )
        await hooks.report(context, replicas)  # no failure, as in `docker compose`
        return status or await check_tasks_stopped(client, context, tasks)


def _note_differences(
    args: argparse.Namespace,
    context: Context,
    deployed: Mapping[str, Service],
    replicas: Mapping[str, int],
) -> None:
    """Say where `docker compose` would apply the file, or refuse to add replicas."""
    # A user at a terminal sees what has changed.
    if are_declared(list(replicas), args) and any(replicas.values()) and not context.out.isatty():
        context.warn("note: scale does not apply the file; `dray up --scale` does")
    for name in sorted(replicas.keys() & deployed.keys()):
        spec = deployed[name].record.spec
        if spec.task.container_name and spec.mode.replicas <= 1 < replicas[name]:
            context.warn(f"warning: the replicas of {name} share its container_name as a DNS name")


def _parse_replica_counts(args: argparse.Namespace, context: Context) -> tuple[str, dict[str, int]]:

    projects: set[str] = set()
    replicas: dict[str, int] = {}
    for text in args.scales:
        name, equals, number = text.partition("=")
        if not equals or not number.isdecimal() or len(number) > 9:
            raise UsageError(
                f"{text!r} has no valid number of replicas",
                hint="write SERVICE=REPLICAS, for example web=3",
            )
        target = parse_target(name, args, context, has_slot=False)
        projects.add(target.project)
        replicas[target.service] = int(number)
    if len(projects) > 1:
        raise UsageError(
            f"services of {len(projects)} projects at once", hint="scale one project at a time"
        )
    return projects.pop(), replicas
