"""Return a service to an older revision, whose content becomes the newest one."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format, add_waiting, revision
from dray.cli.command_line.targets import add_project
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    parser.add_argument("service", metavar="[PROJECT/]SERVICE")
    parser.add_argument(
        "revision",
        nargs="?",
        type=revision,
        help="default: the last one that differs and had replicas; see `dray history`",
    )
    add_project(parser)
    add_waiting(parser)
    add_format(parser)


def run(given: argparse.Namespace, context: Context) -> ExitCode:
    """Revert the service, and wait until it is so."""
    import asyncio

    return asyncio.run(_revert(given, context))


async def _revert(given: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.command_line.targets import named
    from dray.cli.connection import connected
    from dray.cli.views.changes import ChangesView
    from dray.cli.wait.converged import finish

    name = named(given.service, given, context, has_slot=False)
    async with connected(context) as client:
        reply = await client.revert_service(name.project, name.service, given.revision)
        changes = () if reply.service is None else (reply.service,)
        view = ChangesView(name.project, 0, changes)
        return await finish(client, context, given, name.project, view)
