"""Skip the remaining steps of a canary update, or switch the traffic of a blue-green update."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format, add_wait_flags
from dray.cli.command_line.targets import add_project
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("service", metavar="[PROJECT/]SERVICE", help="the service")
    add_project(parser)
    add_wait_flags(parser)
    add_format(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Promote the service's new revision, and wait until it has the traffic."""
    import asyncio

    return asyncio.run(_promote_revision(args, context))


async def _promote_revision(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.command_line.targets import parse_target
    from dray.cli.connection import connected
    from dray.cli.views.changes import ChangesView
    from dray.cli.wait.converged import finish

    name = parse_target(args.service, args, context, has_slot=False)
    async with connected(context) as client:
        reply = await client.promote_service(name.project, name.service)
        changes = () if reply.service is None else (reply.service,)
        view = ChangesView(name.project, 0, changes)
        return await finish(client, context, args, name.project, view, is_promotion=True)
