"""List jobs with their next and last runs."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format
from dray.cli.command_line.targets import add_project
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE",
        help="only these jobs, with all runs that are kept (default: the last run of each job)",
    )
    add_project(parser, default="all projects")
    add_format(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the jobs of one project or of all."""
    from dray.cli.command_line.targets import explicit_project, parse_services
    from dray.cli.connection import ask
    from dray.cli.views.jobs import JobsView
    from dray.clock import SystemClock

    services: list[str] = []
    if args.services:
        project, services = parse_services(args.services, args, context)
    else:
        project = explicit_project(args, context)
    reply = ask(context, lambda client: client.list_jobs(project, services))
    context.show(JobsView(reply.jobs, SystemClock().unix_s(), has_all=bool(services)))
    return ExitCode.CONVERGED
