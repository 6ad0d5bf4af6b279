"""Set the number of replicas of services."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format_flag, add_wait_flags
from dray.cli.command_line.targets import add_project_flags, parse_target
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode, UsageError

EXAMPLES = {"dray scale shop/web=5 shop/worker=2": "scale two services at once"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "scales", nargs="+", metavar="[PROJECT/]SERVICE=REPLICAS", help="the new replica counts"
    )
    add_project_flags(parser)
    add_wait_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Scale the services, and wait for them to converge."""
    import asyncio

    return asyncio.run(_scale_services(args, context))


async def _scale_services(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.connection import open_client
    from dray.cli.views.changes import ChangesView
    from dray.cli.wait.converged import report_changes_and_wait
    from dray.cli.wait.stopped import check_tasks_stopped, list_tasks_to_stop

    project, replicas = _parse_replica_counts(args, context)
    async with open_client(context) as client:
        stopped = [name for name, count in replicas.items() if not count and not args.detach]
        tasks = await list_tasks_to_stop(client, project, stopped)
        reply = await client.scale_services(project, replicas)
        view = ChangesView(project, reply.revision, reply.services)
        status = await report_changes_and_wait(
            client, context, args, project, view, is_scaling=True
        )
        return status or await check_tasks_stopped(client, context, tasks)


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
