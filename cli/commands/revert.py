"""Roll a service back to its last working revision, or undo the last `dray up` of a project."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_format_flag, add_wait_flags, parse_revision
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_target, project_from_flags
from dray.errors import UsageError
lazy from dray.client import Write
lazy from dray.deploy.images.previous_images import keep_reverted_images

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import ProjectSpec
    from dray.views import RevertProjectDataResponse, RevertProjectResponse, ServiceChange


EXAMPLES = {
    "dray revert shop/web": "roll back to the last revision that worked",
    "dray revert shop/web 3": "roll back to revision 3",
    "dray revert -p shop": "undo the last `dray up` of shop",
    "dray revert -p shop --with-data": "also undo its database migration",
}

_SECRETS_SHOWN_MAX = 10


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "service",
        nargs="?",
        metavar="[PROJECT/]SERVICE",
        help="without one, the last `dray up` of the project named by -p is undone",
    )
    parser.add_argument(
        "revision",
        nargs="?",
        type=parse_revision,
        help="default: the last different one that served; see `dray history`",
    )
    parser.add_argument(
        "--with-data",
        action="store_true",
        help="also return the project's replicated volumes to their data from before that `up`",
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add_project_flags(parser)
    add_wait_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Revert the service or the project, and wait for it to converge."""
    import asyncio

    if args.with_data and args.service is not None:
        raise UsageError(
            "--with-data reverts a whole project, because its services share the data",
            hint="use `dray revert -p PROJECT --with-data`",
        )
    revert = _revert_project if args.service is None else _revert_service
    return asyncio.run(revert(args, context))


async def _revert_service(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client, print_warnings
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.wait.converged import report_changes_and_wait

    name = parse_target(args.service, args, context, has_slot=False)
    async with open_client(context) as client:
        revert = partial(client.revert_service, name.project, name.service, args.revision)

        async def preview() -> list[ServiceChange]:
            return list(filter(None, [(await revert(Write(dry_run=True))).service]))

        images = await keep_reverted_images(client, name.project, preview(), context.warn)
        reply = await revert(Write(running_images=images))
        print_warnings(context, reply.header)
        changes = () if reply.service is None else (reply.service,)
        view = ChangesView(name.project, 0, changes)
        return await report_changes_and_wait(client, context, args, name.project, view)


async def _revert_directories(client: Client, context: Context, before: ProjectSpec) -> None:
    from dray.deploy.directories.shipping import update_reverted_volumes
    from dray.errors import DrayError

    try:
        after = (await client.get_project(before.name, with_environment=False)).spec
        await update_reverted_volumes(client, before, after or before, context.warn)
    except DrayError as error:
        error.message = f"the services are being reverted, but not all files: {error.message}"
        raise


async def _revert_project(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client, print_warnings
    from dray.cli.terminal.confirm import require_confirmation
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.storage.fork_and_revert import revert_with_data
    from dray.cli.workflows.wait.converged import report_changes_and_wait

    project = project_from_flags(args, context)
    if not project:
        raise UsageError(
            "no service or project is named",
            hint="`dray revert PROJECT/SERVICE` reverts one service, `dray revert -p PROJECT` "
            "undoes the last `dray up`",
        )
    async with open_client(context) as client:
        reply: RevertProjectResponse | RevertProjectDataResponse
        if args.with_data:
            reply = await revert_with_data(
                client, context, project, lambda text: require_confirmation(args, context, text)
            )
        else:
            before = (await client.get_project(project, with_environment=False)).spec

            async def preview() -> tuple[ServiceChange, ...]:
                return (await client.revert_project(project, Write(dry_run=True))).services

            images = await keep_reverted_images(client, project, preview(), context.warn)
            reply = await client.revert_project(project, Write(running_images=images))
            if before is not None and any(volume.local for volume in before.volumes):
                await _revert_directories(client, context, before)
        print_warnings(context, reply.header)
        kept = (
            f" ({', '.join(reply.kept_secrets[:_SECRETS_SHOWN_MAX])})" if reply.kept_secrets else ""
        )
        data = "" if args.with_data else ", and so does the data in volumes"
        context.warn(f"secrets{kept} stay at their current values{data}")
        view = ChangesView(project, reply.revision, reply.services)
        return await report_changes_and_wait(client, context, args, project, view)
