"""Explain why a service is not running as specified, and how to fix it."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_target
from dray.errors import UsageError

EXAMPLES = {"dray explain shop/web": "find out why web is pending, crashing or not updated"}

LOG_LINES_MAX = 100


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("service", metavar="[PROJECT/]SERVICE", help="the service")
    parser.add_argument(
        "--lines",
        type=int,
        default=10,
        metavar="N",
        help="how many log lines of a failure to show (default: 10)",
    )
    add_project_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print the service's diagnosis, and the details of its placement."""
    from dray.cli.views.status_and_explain import ExplainView
    from dray.cli.workflows.diagnostics.output import print_lines

    if not 0 <= args.lines <= LOG_LINES_MAX:
        raise UsageError(f"--lines takes 0 to {LOG_LINES_MAX}, not {args.lines}")
    name = parse_target(args.service, args, context, has_slot=False)
    reply = context.call(
        lambda client: client.explain_service(name.project, name.service, args.lines)
    )
    view = ExplainView(reply, context.unix_s())
    if context.is_table:
        print_lines(context, view.lines)
    else:
        context.print_result(view)
    return ExitCode.CONVERGED
