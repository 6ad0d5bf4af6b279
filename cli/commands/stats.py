"""Show the CPU, memory, network and disk usage of containers, as `docker compose stats` does."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_template_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments

EXAMPLES = {"dray stats --no-stream -p shop": "print the usage of the containers of shop once"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)
    parser.add_argument("-a", "--all", action="store_true", help="include stopped containers")
    parser.add_argument("--no-stream", action="store_true", help="print it once and exit")
    parser.add_argument("--no-trunc", action="store_true", help="abbreviate nothing")
    parser.add_argument("--all-projects", action="store_true", help="include every project")
    parser.add_argument("--aggregate", action="store_true", help="print one line per project")
    add_template_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print the usage every second, or once."""
    from dray.cli.workflows.listings.resources import print_stats

    return print_stats(args, context)
