"""Replace all containers of services in a rolling update, as `deploy.update_config` specifies."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format, add_wait_flags
from dray.cli.command_line.targets import add_project
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE",
        help="only these services (default: all)",
    )
    add_project(parser)
    add_wait_flags(parser)
    add_format(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Restart the services, and wait until they run again."""
    import asyncio

    return asyncio.run(_restart_services(args, context))


async def _restart_services(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.command_line.targets import parse_services
    from dray.cli.connection import connected
    from dray.cli.views.changes import ChangesView
    from dray.cli.wait.converged import finish

    project, services = parse_services(args.services, args, context)
    async with connected(context) as client:
        reply = await client.restart_services(project, services)
        view = ChangesView(project, reply.revision, reply.services)
        return await finish(client, context, args, project, view)
