"""Stop and remove a project, or some of its services."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.command_line.arguments import add_wait_flags
from dray.cli.command_line.targets import add_project_flags, parse_services
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode, UsageError
from dray.errors import NotFound, Unimplemented

if TYPE_CHECKING:
    from dray.client import Client, Write


EXAMPLES = {
    "dray down -p shop": "remove the project shop, but keep its volumes",
    "dray down shop/worker": "remove one service",
}

PARTIAL_APPLY_WIRE_MINOR_MIN: Final = 4  # first `wire_minor` that supports partial applies


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE",
        help="only these services; the rest of the project stays (default: all of it)",
    )
    add_project_flags(parser)
    parser.add_argument(
        "-v",
        "--volumes",
        action="store_true",
        help="also remove its volumes; their data is lost",
    )
    parser.add_argument(
        "--remove-orphans",
        action="store_true",
        help="no effect: down always removes services that the file does not have",
    )
    add_wait_flags(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Remove the project, and wait until its last task has ended."""
    import asyncio

    project, services = parse_services(args.services, args, context)
    return asyncio.run(_remove_project_or_services(args, context, project, services))


async def _remove_project_or_services(
    args: argparse.Namespace, context: Context, project: str, services: list[str]
) -> ExitCode:
    import asyncio

    from dray.cli.connection import open_client, print_warnings
    from dray.cli.console.status_line import StatusLine
    from dray.cli.storage.cleanup import summarize_volume_removal, try_fetch_inventory
    from dray.cli.views.text import pluralize
    from dray.cli.wait.stopped import check_tasks_stopped, list_tasks_to_stop
    from dray.deploy.removed import wait_until_project_gone

    async with open_client(context) as client:
        if services:
            return await _remove_services_and_wait(client, args, context, project, services)
        before = await try_fetch_inventory(client) if args.volumes and not args.detach else None
        tasks = [] if args.detach else await list_tasks_to_stop(client, project)
        reply = await client.remove_project(project, remove_volumes=args.volumes)
        print_warnings(context, reply.header)
        if args.detach:
            print(f"project {project}: stopping {pluralize(reply.tasks, 'task')}", file=context.out)
            return ExitCode.CONVERGED
        try:
            async with asyncio.timeout(args.timeout):
                with StatusLine(context.err) as line:
                    await wait_until_project_gone(client, project, line.show)
        except TimeoutError:
            context.warn(f"project {project} is still being removed after {args.timeout:g} s")
            return ExitCode.TIMED_OUT
        volumes = ""
        if before is not None:
            after = await try_fetch_inventory(client)
            count, notes = summarize_volume_removal(project, reply.volumes, before, after)
            volumes = f", {pluralize(count, 'volume')}" if count else ""
            for note in notes:
                context.warn(note)
        summary = f"{pluralize(reply.tasks, 'task')}{volumes}"
        print(f"project {project}: removed, {summary}", file=context.out)
        return await check_tasks_stopped(client, context, tasks)


async def remove_services(
    client: Client, project: str, services: Sequence[str], write: Write | None = None
) -> None:
    """Remove some services of a project; the rest of it stays.

    Raises:
        DrayError: There is none of that name, or the schedulers cannot do it yet.
    """
    from dray.client import Write
    from dray.model import ProjectSpec

    write = write or Write()
    if (await client.get_cluster_info()).wire_minor < PARTIAL_APPLY_WIRE_MINOR_MIN:
        raise Unimplemented(
            "the cluster's schedulers are older than this command", hint="upgrade them first"
        )
    listed = (await client.list_services(project)).services
    runs_by_service = {service.record.spec.name: service.record.spec.dray.run for service in listed}
    if missing := [name for name in services if name not in runs_by_service]:
        raise NotFound(f"there is no service {project}/{missing[0]}", hint="see `dray ps`")
    for name in services:
        if runs_by_service[name] is not None:  # a one-off run is removed when it stops
            await client.stop_run(project, name, write)
    if removed := [f"services.{name}" for name in services if runs_by_service[name] is None]:
        await client.apply_project(ProjectSpec(project), write, is_partial=True, removed=removed)


async def _remove_services_and_wait(
    client: Client, args: argparse.Namespace, context: Context, project: str, services: list[str]
) -> ExitCode:
    """Remove some services of a project, and wait until their tasks have ended."""
    import asyncio

    from dray.cli.console.status_line import StatusLine
    from dray.cli.wait.stopped import check_tasks_stopped, list_tasks_to_stop
    from dray.deploy.removed import wait_until_tasks_gone

    if args.volumes:
        raise UsageError(
            "-v removes the volumes of a whole project, not of single services",
            hint=(
                "leave out -v; the volumes stay, and the services find them again when they "
                "come back"
            ),
        )
    tasks = [] if args.detach else await list_tasks_to_stop(client, project, services)
    await remove_services(client, project, services)
    names = ", ".join(f"{project}/{name}" for name in services)
    if args.detach:
        print(f"{names}: stopping", file=context.out)
        return ExitCode.CONVERGED
    try:
        async with asyncio.timeout(args.timeout):
            with StatusLine(context.err) as line:
                await wait_until_tasks_gone(client, project, services, line.show)
    except TimeoutError:
        context.warn(f"{names}: still being removed after {args.timeout:g} s")
        return ExitCode.TIMED_OUT
    print(f"{names}: removed", file=context.out)
    return await check_tasks_stopped(client, context, tasks)
