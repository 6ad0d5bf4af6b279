"""Replace all containers of services in a rolling update, as `deploy.update_config` specifies."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format_flag, add_wait_flags
from dray.cli.command_line.targets import add_project_flags, parse_services
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

EXAMPLES = {"dray restart shop/web": "replace the containers of web in a rolling update"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE",
        help="only these services (default: all)",
    )
    add_project_flags(parser)
    add_wait_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Restart the services, and wait until they run again."""
    import asyncio

    return asyncio.run(_restart_services(args, context))


async def _restart_services(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.connection import open_client
    from dray.cli.views.changes import ChangesView
    from dray.cli.wait.converged import report_changes_and_wait

    project, services = parse_services(args.services, args, context)
    async with open_client(context) as client:
        reply = await client.restart_services(project, services)
        view = ChangesView(project, reply.revision, reply.services)
        return await report_changes_and_wait(client, context, args, project, view)
