"""List projects."""

from __future__ import annotations

import argparse

from dray.cli.command_line.arguments import add_format_flag
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

EXAMPLES = {"dray ls --format json": "list projects for a script"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the verb's arguments."""
    add_format_flag(parser)


def run(_args: argparse.Namespace, context: Context) -> ExitCode:
    """Show every project with its slots by state."""
    from dray.cli.views.lists import ProjectsView

    reply = context.call(lambda client: client.list_projects())
    context.print_result(ProjectsView(reply.projects, context.unix_s()))
    return ExitCode.CONVERGED
