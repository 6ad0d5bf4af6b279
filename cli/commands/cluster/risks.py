"""Show what the loss of each node and each zone would take down, and how to prevent it."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context, print_wrapped
from dray.cli.base.exit_status import ExitCode

EXAMPLES = {
    "dray cluster risks": "list the single points of failure",
    "dray cluster risks -p shop --check": "exit with 1 if shop has one, or if that is unknown",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "-p", "--project-name", metavar="NAME", help="only this project (default: all)"
    )
    parser.add_argument(
        "-a", "--all", action="store_true", help="also list interruptions that end by themselves"
    )
    parser.add_argument(
        "--check", action="store_true", help="exit with 1 if there is a risk, or if that is unknown"
    )
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the risks."""
    from dray.cli.views.risks import RisksView

    reply = context.call(lambda client: client.list_risks(args.project_name or ""))
    view = RisksView(reply, args.all)
    if not context.is_table or view.table().rows:
        context.print_result(view)
    for note in view.list_notes() if context.is_table else ():
        print_wrapped(note, context.out)
    return ExitCode.REFUSED if args.check and not reply.is_safe else ExitCode.CONVERGED
