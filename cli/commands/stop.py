"""Stop services without removing them: `dray start` starts them again."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag, add_stop_flags
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments, parse_services
from dray.cli.workflows.services.stop import stop_services

EXAMPLES = {"dray stop shop/worker": "stop one service"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)
    parser.add_argument(
        "-y", "--yes", action="store_true", help="do not ask before a container's database is lost"
    )
    add_stop_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Stop the services, and wait until their containers have ended."""
    import asyncio

    project, names = parse_services(args.services, args, context)
    return asyncio.run(stop_services(args, context, project, names, is_command=True))
