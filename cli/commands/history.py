"""List the revisions of a service that the cluster has kept."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_target

EXAMPLES = {"dray history shop/web": "see who deployed each revision, and which ones failed"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("service", metavar="[PROJECT/]SERVICE", help="the service")
    add_project_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the revisions, newest first, with what runs, has failed, or cannot be restored."""
    import asyncio

    from dray.cli.views.lists import HistoryView

    name = parse_target(args.service, args, context, has_slot=False)
    listed, running, current = context.call(
        lambda client: asyncio.gather(
            client.list_revisions(name.project, name.service, with_image_check=True),
            client.list_tasks(name.project, [name.service]),
            client.get_service(name.project, name.service),
        )
    )
    rollout = current.service.rollout if current.service else None
    context.print_result(
        HistoryView(
            listed.revisions, context.unix_s(), running.tasks, rollout, listed.without_image
        )
    )
    return ExitCode.CONVERGED
