"""List projects."""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Problem, Project

EXAMPLES = {"dray ls --format json": "list projects for a script"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    parser.add_argument(
        "-q", "--quiet", action="store_true", help="print only the names of the projects that run"
    )
    parser.add_argument(
        "-a", "--all", action="store_true", help="with -q: also stopped ones, as in the table"
    )
    parser.add_argument(
        "--filter",
        action="append",
        type=_parse_filter,
        metavar="name=PATTERN",
        help="only projects whose name matches this regular expression",
    )
    add_format_flag(parser)


def _parse_filter(text: str) -> re.Pattern[str]:
    if not text.startswith("name="):
        raise argparse.ArgumentTypeError("write name=PATTERN")
    try:
        return re.compile(text.removeprefix("name="))
    except (re.error, OverflowError, RecursionError) as error:
        raise argparse.ArgumentTypeError(f"invalid pattern: {error}") from error


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show every project with its slots by state."""
    from dray.cli.views.lists import ProjectsView
    from dray.utils.concurrency import run_both

    async def fetch(client: Client) -> tuple[Sequence[Project], Sequence[Problem]]:
        if args.quiet:
            return (await client.list_projects()).projects, ()
        reply, found = await run_both(
            client.list_projects(), client.list_problems(with_diagnosis=True)
        )
        return reply.projects, found.diagnosis.problems if found.diagnosis else ()

    listed, problems = context.call(fetch)
    projects = [
        project
        for project in listed
        if not args.filter or any(pattern.search(project.name) for pattern in args.filter)
    ]
    if args.quiet:
        for project in projects:
            if args.all or {slots.state.name for slots in project.slots} - {"COMPLETED", "FAILED"}:
                print(project.name, file=context.out)
    else:
        context.print_result(ProjectsView(projects, context.unix_s(), problems))
    return ExitCode.CONVERGED
