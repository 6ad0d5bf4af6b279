"""List jobs with their next and last runs."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_services, project_from_flags

EXAMPLES = {"dray jobs": "list all jobs", "dray jobs shop/backup": "list the runs of one job"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE",
        help="only these jobs, with all runs that are kept (default: the last run of each job)",
    )
    add_project_flags(parser, default="all projects")
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the jobs of one project or of all."""
    from dray.cli.views.jobs import JobsView

    services: list[str] = []
    if args.services:
        project, services = parse_services(args.services, args, context)
    else:
        project = project_from_flags(args, context)
    reply = context.call(lambda client: client.list_jobs(project, services))
    context.print_result(JobsView(reply.jobs, context.unix_s(), shows_all_runs=bool(services)))
    return ExitCode.CONVERGED
