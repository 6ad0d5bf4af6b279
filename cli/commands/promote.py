"""Skip the remaining steps of a canary update, or switch the traffic of a blue-green update."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag, add_wait_flags
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_target

EXAMPLES = {"dray promote shop/web": "give the new revision all the traffic"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("service", metavar="[PROJECT/]SERVICE", help="the service")
    add_project_flags(parser)
    add_wait_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Promote the service's new revision, and wait until it has the traffic."""
    import asyncio

    return asyncio.run(_promote_revision(args, context))


async def _promote_revision(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.wait.converged import report_changes_and_wait
    from dray.views import WriteKind

    name = parse_target(args.service, args, context, has_slot=False)
    async with open_client(context) as client:
        reply = await client.promote_service(name.project, name.service)
        changes = () if reply.service is None else (reply.service,)
        view = ChangesView(name.project, 0, changes)
        return await report_changes_and_wait(client, context, args, view, kind=WriteKind.PROMOTION)
