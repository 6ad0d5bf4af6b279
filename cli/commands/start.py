"""Start stopped services again, with as many replicas as they had before."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import (
    WAIT_TIMEOUT_S_MAX,
    add_format_flag,
    add_wait_flags,
    parse_duration_s,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments, parse_services

EXAMPLES = {"dray start -p shop": "start all stopped services of shop"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)
    add_wait_flags(parser)
    parser.add_argument(
        "--wait", action="store_true", help="wait until the services run, even with -d"
    )
    parser.add_argument(
        "--wait-timeout",
        dest="timeout",
        type=lambda text: parse_duration_s(text) or WAIT_TIMEOUT_S_MAX,
        default=argparse.SUPPRESS,
        metavar="DURATION",
        help="as --timeout, but 0 is a week",
    )
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Start the services and their dependencies, and wait until they run."""
    import asyncio

    args.detach &= not args.wait
    project, names = parse_services(args.services, args, context)
    return asyncio.run(_start_services(args, context, project, names))


async def _start_services(
    args: argparse.Namespace, context: Context, project: str, names: list[str]
) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.workflows.compose.deployed_comparison import read_selection
    from dray.cli.workflows.services.control import ServiceControl
    from dray.client import Write
    from dray.views import ServiceAction

    async with open_client(context) as client:
        control = ServiceControl(client, context, args, project, ServiceAction.START, names)
        if not names:  # a named service must be deployed
            control.selection, _ = await read_selection(args, context, project)
        return await control.report_and_wait(await control.send(Write()))
