"""Show the differences between two revisions of a service."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_format_flag, add_show_values_flag, parse_revision
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_target

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import DiffRevisionsResponse

EXAMPLES = {
    "dray diff shop/web": "show what the newest revision changed",
    "dray diff shop/web 2 5": "compare revision 2 with revision 5",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("service", metavar="[PROJECT/]SERVICE", help="the service")
    parser.add_argument(
        "from_revision",
        nargs="?",
        type=parse_revision,
        metavar="FROM",
        help="default: the one before TO",
    )
    parser.add_argument(
        "to_revision", nargs="?", type=parse_revision, metavar="TO", help="default: the newest"
    )
    add_show_values_flag(parser)
    add_project_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the differences, and which of them replace tasks."""
    from dray.cli.views.changes import DiffView

    name = parse_target(args.service, args, context, has_slot=False)

    async def fetch(client: Client) -> DiffRevisionsResponse:
        client.with_values = args.show_values
        return await client.diff_revisions(
            name.project, name.service, args.from_revision, args.to_revision
        )

    reply = context.call(fetch)
    context.print_result(
        DiffView(reply.from_revision, reply.to_revision, reply.changes, args.show_values)
    )
    return ExitCode.CONVERGED
