"""Stop and remove a project, or some of its services."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_stop_flags, read_stop_grace_s, reports_as_compose
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_services
from dray.cli.workflows.compose.deployed_comparison import (
    build_selection,
    includes_orphans,
    list_volume_keys,
    load_local_project,
)
from dray.cli.workflows.services.remove import finish_removal, is_removed, wait_for_local_removal
from dray.errors import DrayError, NotFound, UsageError
lazy from dray.cli.terminal.json_progress import report_step

if TYPE_CHECKING:
    from dray.cli.workflows.services.control import ServiceControl
    from dray.cli.workflows.storage.service_data import NodeVolume
    from dray.client import Client, Write
    from dray.compose import Loaded
    from dray.views import RemoveProjectResponse, ServiceSelection, TearDownProjectResponse


EXAMPLES = {
    "dray down -p shop": "remove the project shop, but keep its volumes",
    "dray down shop/worker": "remove one service",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE",
        help="only these services; the rest of the project stays (default: all of it)",
    )
    add_project_flags(parser)
    parser.add_argument(
        "-v",
        "--volumes",
        action="store_true",
        help="also delete its volumes, except external or hand-made ones and local directories",
    )
    parser.add_argument(
        "--remove-orphans",
        action="store_true",
        help="also remove the services, and with -v the volumes, that the file does not have",
    )
    parser.add_argument(
        "--rmi",
        choices=("local", "all"),
        help="also remove the images that it has built and the file does not name, or all of them",
    )
    add_stop_flags(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Remove the project, and wait until its last task has ended."""
    import asyncio

    project, services = parse_services(args.services, args, context)
    try:  # the file says which volumes `-v` keeps
        local = load_local_project(
            args, context, project, must_be_valid=args.volumes and not services
        )
    except DrayError as error:
        error.hint = (
            f"nothing was removed; fix that, or run `dray down -v -p {project}` without -f, "
            "which also removes the volumes of inactive profiles and orphans"
        )
        raise
    if local is None and args.volumes and not services and (args.files or not args.project_name):
        context.warn("warning: no Compose file was loaded, so -v removes all the project's volumes")
    removal = partial(_remove_project_or_services, args, context, project, services, local)
    if not args.rmi:
        return asyncio.run(removal())
    if args.detach:
        raise UsageError("--rmi cannot be combined with --detach: the containers must end first")
    from dray.cli.workflows.services.images import find_images, remove_images

    images = context.call(lambda client: find_images(client, project, services, local, args.rmi))
    return asyncio.run(removal()) or remove_images(context, project, images)


async def _remove_project_or_services(
    args: argparse.Namespace, context: Context, project: str, names: list[str], local: Loaded | None
) -> ExitCode:
    from dray.cli.base.connection import open_client
    from dray.cli.workflows.compose.other_repository import confirm_repository
    from dray.cli.workflows.services.control import ServiceControl
    from dray.cli.workflows.storage.cleanup import note_kept_anonymous_volumes
    from dray.cli.workflows.wait.exited import fetch_tasks
    from dray.client import Write
    from dray.views import ServiceAction

    write = Write(stop_grace_s=read_stop_grace_s(args, context.warn))
    async with open_client(context) as client:
        await confirm_repository(client, args, context, project, deletes_volumes=args.volumes)
        control = ServiceControl(client, context, args, project, ServiceAction.REMOVE, names)
        if local is not None:
            control.selection = build_selection(local)
            control.includes_orphans = includes_orphans(args, local)
        elif reports_as_compose(args) and not await _is_deployed(client, project):
            return await _check_leftovers(client, args, context, project)
        tasks = () if args.detach or args.volumes else await fetch_tasks(client, project)
        volumes = await _find_own_volumes(control, local) if args.volumes else []
        reply = await control.send(write) if names or local else None
        if reply and (reply.services or reply.awaited):
            names = [change.service for change in (*reply.services, *reply.awaited)]
            # Docker removes a volume only after its containers, so -v waits despite --detach.
            timeout_s = None if args.detach and not volumes else args.timeout
            status = await finish_removal(client, context, project, reply, volumes, timeout_s)
        else:
            if reply and not reply.covers_project:
                if names or not (local and args.volumes) or await _is_deployed(client, project):
                    context.warn("nothing to remove")
                    return ExitCode.CONVERGED
                write = Write(if_revision=await _store_selected_volumes(client, local))
            else:
                report_step(context.err, project, "Removing")
            flags = _list_missing_flags(args, local) if local else ""
            selection = control.selection if args.volumes and flags else None
            status = await _remove_project_and_wait(
                client, args, context, project, write, selection, flags=flags
            )
        if reports_as_compose(args) and not (status or args.detach):
            await wait_for_local_removal(context, project, names)
        if not status:
            removed = [task for task in tasks if not names or task.slot.service in names]
            await note_kept_anonymous_volumes(client, context.warn, removed)
        return status


async def _store_selected_volumes(client: Client, local: Loaded) -> int:
    """Store a removed project with only its volumes, so that the leader's rules remove them.

    Returns:
        The project's revision.
    """
    from dray.client import Write
    from dray.model import ProjectSpec

    project = local.project
    mounted = list_volume_keys(project.services)
    volumes = tuple(v for v in project.volumes if v.key in mounted and not v.external)
    spec = ProjectSpec(project.name, volumes=volumes)
    return (await client.apply_project(spec, Write(if_revision=0))).revision


async def _is_deployed(client: Client, project: str) -> bool:
    try:
        await client.get_project(project, with_environment=False)
    except NotFound:
        return False
    return True


def _list_missing_flags(args: argparse.Namespace, local: Loaded) -> str:
    """Return the flags that would select everything."""
    flags = []
    if local.declared_services - {service.name for service in local.project.services}:
        flags.append("--profile '*'")
    if not includes_orphans(args, local):
        flags.append("--remove-orphans")
    return " ".join(flags)


def _name_cluster(context: Context) -> str:
    """Return the cluster as the user knows it: by its context, and an address."""
    saved, address = context.settings.context, context.settings.hosts[0]
    return f"the cluster {saved.name} at {address}" if saved else f"the cluster at {address}"


async def _remove_project_and_wait(
    client: Client,
    args: argparse.Namespace,
    context: Context,
    project: str,
    write: Write,
    selection: ServiceSelection | None,
    *,
    flags: str,
) -> ExitCode:
    from dray.cli.workflows.storage.cleanup import (
        find_unreachable_holders,
        has_kept_data,
        summarize_volume_removal,
        try_fetch_inventory,
    )
    from dray.cli.workflows.wait.converged import find_exit_code, wait_and_report
    from dray.views import WaitGoal, WaitQuery
    from dray.views.text import pluralize

    if args.volumes:
        context.warn(f"removing project {project} with its volumes from {_name_cluster(context)}")
    before = await try_fetch_inventory(client) if args.volumes and not args.detach else None
    holders = await find_unreachable_holders(client, project, before) if before else set()
    reply: RemoveProjectResponse | TearDownProjectResponse
    for message in before.skipped_node_messages if before else ():
        context.warn(f"note: the removal waits for the nodes that have the volumes; {message}")
    if selection is None:
        reply = await client.remove_project(project, write, remove_volumes=args.volumes)
    else:
        reply = await client.tear_down_project(project, selection, write)
        if kept := ", ".join(key.replace("@", " (anonymous)") for key in reply.unselected_volumes):
            context.warn(
                f"note: without {flags}, -v keeps the volumes that no active service uses: "
                f"{kept}; `dray volume rm` removes them"
            )
    if args.detach:
        print(f"project {project}: stopping {pluralize(reply.tasks, 'task')}", file=context.out)
        return ExitCode.CONVERGED
    revision = reply.header.store_revision
    query = WaitQuery(project, (), revision, WaitGoal.REMOVED, timeout_s=args.timeout)
    result = await wait_and_report(client, context, query)
    volumes, status = "", find_exit_code(result)
    if not is_removed(result):
        return status
    if before is not None:
        after = await try_fetch_inventory(client)
        count, notes = summarize_volume_removal(project, reply.volumes, before, after)
        volumes = f", {pluralize(count, 'volume')}" if count else ""
        if count:
            report_step(context.err, f"{project}/volumes", "Removing")
        for note in notes:
            context.warn(note)
        holders -= after.storage_by_node.keys()
        if reports_as_compose(args) and has_kept_data(reply.volumes, after):
            status = status or ExitCode.REFUSED  # a script would go on as if the project were empty
    summary = f"{pluralize(reply.tasks, 'task')}{volumes}"
    print(f"project {project}: removed, {summary}", file=context.out)
    for node in sorted(holders):
        context.warn(
            f"node {node} does not respond, and may still have copies of the volumes; when it is "
            f"back, check with `dray volume ls --node {node}`"
        )
    return ExitCode.TIMED_OUT if holders else status


async def _find_own_volumes(control: ServiceControl, local: Loaded | None) -> list[NodeVolume]:
    """Return the volumes that only the removed services use, except external ones and directories.

    With a Compose file, one that it does not mount stays: it may be that of a forgotten override.
    """
    from dray.cli.workflows.storage.service_data import find_owner, find_volumes
    from dray.client import Write
    from dray.cluster.directories import is_directory_key

    client, project = control.client, control.project
    preview = await control.send(Write(dry_run=True)) if control.names or local else None
    if preview is None or not (preview.services or preview.awaited):
        return []  # the whole project goes, or nothing
    services = [change.service for change in (*preview.services, *preview.awaited)]
    spec = (await client.get_project(project, with_environment=False)).spec
    assert spec is not None
    keys = list_volume_keys(service for service in spec.services if service.name in services)
    keys -= list_volume_keys(service for service in spec.services if service.name not in services)
    keys &= {v.key for v in spec.volumes if not (v.external or is_directory_key(v.key))}
    if local is not None:
        keys &= list_volume_keys(local.project.services)
    return await find_volumes(
        client, project, lambda volume: volume.key in keys or find_owner(volume) in services
    )


async def _check_leftovers(
    client: Client, args: argparse.Namespace, context: Context, project: str
) -> ExitCode:
    """Succeed for a project that is not deployed, unless `-v` would have to guess its volumes."""
    from dray.cli.workflows.storage.service_data import find_volumes

    if args.volumes and await find_volumes(client, project, lambda _: True):
        raise NotFound(
            f"project {project} is not deployed, so only its file can say which volumes to remove",
            hint="add -f FILE, or use `dray volume rm`",
        )
    context.warn("nothing to remove")
    return ExitCode.CONVERGED
