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
from dray.cli.workflows.compose.deployed_comparison import (
    drop_unselected,
    load_local_project,
)
from dray.cli.workflows.services.selection import (
    fetch_services,
    note_discarded_files,
    select_services,
)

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
    import asyncio

    from dray.cli.base.connection import open_client
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.compose.other_repository import confirm_repository
    from dray.cli.workflows.services.restart import write_restart
    from dray.cli.workflows.wait.converged import report_changes_and_wait
    from dray.cli.workflows.wait.pre_stop_failures import HookWatch
    from dray.client import Write

    write = Write(stop_grace_s=read_stop_grace_s(args, context.warn))
    async with open_client(context) as client:
        await confirm_repository(client, args, context, project)
        deployed = await fetch_services(client, project)
        local = None
        if not names or set(names) - deployed.keys():  # otherwise it would change nothing
            local = await asyncio.to_thread(load_local_project, args, context, project)
        if local is not None:
            named = select_services(project, deployed, names, local)
            selected = drop_unselected(args, local, named)
            if not selected:
                context.warn("nothing to restart")
                return ExitCode.CONVERGED
            names = [name for name in names if name in selected]
            if len(selected) < len(named):
                names = [n for n, item in selected.items() if item.record.spec.dray.run is None]
        else:
            select_services(project, deployed, names)  # tells a missing project from other failures
        hooks = await HookWatch.begin(client, project)
        changes, revision = await write_restart(
            client, context, args, project, deployed, names, write
        )
        note_discarded_files(context, (deployed[n].record.spec for n in changes if n in deployed))
        view = ChangesView(project, revision, tuple(changes.values()))
        status = await report_changes_and_wait(
            client, context, args, project, view, action="restarting"
        )
        hook_status = await hooks.report(context, changes)
        return status or hook_status
