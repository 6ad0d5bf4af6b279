"""Restart the containers of services in turn, with their files; stopped ones start."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import (
    add_format_flag,
    add_stop_flags,
    read_stop_grace_s,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments, parse_services

EXAMPLES = {"dray restart shop/web": "restart the replicas of web in turn"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)
    parser.add_argument(
        "--in-place",
        action="store_true",
        help="no effect: every restart keeps the containers",
    )
    parser.add_argument(
        "--no-deps",
        action="store_true",
        help="leave out the services that depend on them with `restart: true`",
    )
    parser.add_argument(
        "-y", "--yes", action="store_true", help="do not ask before a container's database is lost"
    )
    add_stop_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Restart the services, and wait until they run again."""
    import asyncio

    project, names = parse_services(args.services, args, context)
    return asyncio.run(_restart_services(args, context, project, names))


async def _restart_services(
    args: argparse.Namespace, context: Context, project: str, names: list[str]
) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.workflows.compose.deployed_comparison import read_selection
    from dray.cli.workflows.compose.other_repository import confirm_repository
    from dray.cli.workflows.services.control import ServiceControl
    from dray.cli.workflows.services.restart import write_restart
    from dray.client import Write
    from dray.views import ServiceAction

    write = Write(stop_grace_s=read_stop_grace_s(args, context.warn))
    async with open_client(context) as client:
        await confirm_repository(client, args, context, project)
        control = ServiceControl(client, context, args, project, ServiceAction.RESTART, names)
        control.selection, _ = await read_selection(args, context, project)
        control.skip_dependents = args.no_deps
        return await control.report_and_wait(await write_restart(control, write))
