"""Replace all containers of services in a rolling update, or restart them with --in-place."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import (
    add_format_flag,
    add_stop_flags,
    has_compose_meaning,
    read_stop_grace_s,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments, parse_services
from dray.cli.workflows.compose.deployed_comparison import (
    drop_unselected,
    list_unselected,
    load_local_project,
    warn_about_unselected,
)
from dray.cli.workflows.services.selection import (
    are_containers_kept,
    fetch_services,
    list_stopped_replicas,
    note_discarded_files,
    select_services,
)

EXAMPLES = {
    "dray restart shop/web": "replace the containers of web in a rolling update",
    "dray restart --in-place shop/web": "stop them and start them again, as Compose does",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)
    parser.add_argument(
        "--in-place",
        action="store_true",
        help="stop all their containers and start them again, with their files",
    )
    parser.add_argument(
        "--no-deps",
        action="store_true",
        help="leave out the services that depend on them with `restart: true`",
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
    from dray.cli.workflows.services.databases import confirm_deleted_databases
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
        elif has_compose_meaning(args):
            select_services(project, deployed, names)  # tells a missing project from other failures
        if not (args.in_place and are_containers_kept(deployed.values())):
            preview = client.restart_services(
                project,
                names,
                Write(dry_run=True),
                skip_dependents=args.no_deps,
                in_place=args.in_place,
            )
            await confirm_deleted_databases(context, preview)
        hooks = await HookWatch.begin(client, project)
        changes, revision = await write_restart(
            client, context, args, project, deployed, names, write
        )
        restarted = [deployed[name] for name in changes if name in deployed]
        stopped = list_stopped_replicas(restarted)
        for name in () if has_compose_meaning(args) else sorted(stopped.keys() - set(names)):
            del stopped[name]
            context.warn(f"note: {name} stays stopped; `dray start {project}/{name}` starts it")
        if stopped:
            started = await client.scale_services(project, stopped)
            changes |= {change.service: change for change in started.services}
            revision = started.revision
        specs = [service.record.spec for service in restarted]
        warn_about_unselected(context, "restart", () if names else list_unselected(local, specs))
        note_discarded_files(context, specs, is_replacement=not args.in_place)
        view = ChangesView(project, revision, tuple(changes.values()))
        status = await report_changes_and_wait(
            client, context, args, project, view, action="restarting"
        )
        hook_status = await hooks.report(context, changes)
        return status or hook_status
