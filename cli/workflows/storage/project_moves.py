"""Implements `dray volume move PROJECT NODE`."""

from __future__ import annotations

import contextlib

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.core.storage_pruning import (
    NodeVolume,
    list_node_volumes,
    volume_display_name,
)
from dray.cli.terminal.transfer_progress import TransferDisplay
from dray.cli.workflows.diagnostics.changed_files import list_volume_warnings
from dray.cli.workflows.storage.cancel_operation import note_if_interrupted
from dray.cli.workflows.storage.inventory import fetch_inventory, fetch_replicated_volumes
from dray.cli.workflows.storage.replicas import move_group, wait_for_services
from dray.client import Client
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.volume_selection import is_replaced_data
from dray.errors import DrayError, FailedPrecondition, NotFound


async def is_project(client: Client, name: str) -> bool:
    """Return whether a name is a project's, and not Docker's name of a volume."""
    projects = () if "/" in name else (await client.list_projects()).projects
    return any(project.name == name for project in projects)


async def _list_data_elsewhere(client: Client, project: str, node: str) -> list[NodeVolume]:
    """Return the current copies of a project's volumes and paths that are on other nodes.

    Raises:
        DrayError: Neither a node nor the cluster's records tell what the node has.
    """
    storage = (await fetch_inventory(client)).storage_by_node
    for name in {item.record.name for item in (await client.list_nodes()).nodes} - storage.keys():
        storage[name] = await client.list_storage(name, from_records=True)
    replicated, _ = await fetch_replicated_volumes(client, project)
    copies = list_node_volumes(storage, project, with_directories=True, replicated=replicated)
    return [copy for copy in copies if copy.node != node and _ties_service(copy)]


def _ties_service(copy: NodeVolume) -> bool:
    volume = copy.volume
    is_pinned = bool(volume.generation) or volume.driver == "bind"
    # A volume that only runs mount has no deployed service, but the next run needs it too.
    is_named = not (
        parse_anonymous_key(volume.key) or volume.is_stale or is_replaced_data(volume.key)
    )
    is_used = bool(volume.mounted_by) or (is_named and volume.driver != "bind")
    return copy.replication is not None or (is_pinned and is_used)


async def move_project(
    client: Client, context: Context, project: str, node: str, *, dismisses: bool
) -> ExitCode:
    """Move all data of a project to a node. One failure stops no other move.

    Args:
        dismisses: If all has moved, its lost writes are no longer reported.
    """
    node = await _find_node_name(client, node)
    away = await _list_data_elsewhere(client, project, node)
    names = [(project, copy.volume.name) for copy in away]
    for warning in await list_volume_warnings(client, names) if names else ():
        context.warn(f"warning: {warning}")
    moved, services, has_failed = set[str](), list[str](), False
    for copy in away:
        name = volume_display_name(copy.volume)
        try:
            if name in moved:  # with another volume of its group
                continue
            if copy.replication and not copy.replication.is_plain:
                result = await move_group(client, context, copy.replication, node)
                moved.update(result.volumes)
                services += result.services
            else:
                await _transfer(client, context, copy, node)
        except DrayError as error:
            context.warn(f"error: {name} stays on {copy.node}: {error}")
            has_failed = True
    status = await wait_for_services(client, context, project, services)
    if has_failed:
        return ExitCode.REFUSED
    print(f"all data of {project} is on {node}", file=context.out)
    if dismisses:
        with contextlib.suppress(NotFound):  # none are reported
            await client.dismiss_lost_writes(project, "")
            kept = f"`dray volume ls -p {project}` lists the volumes that keep them"
            print(f"its lost writes are no longer reported; {kept}", file=context.out)
    return status


async def _transfer(client: Client, context: Context, copy: NodeVolume, node: str) -> None:
    volume, name = copy.volume, volume_display_name(copy.volume)
    if volume.driver == "bind":
        raise FailedPrecondition("dray does not move an absolute host path")
    # The leader would stop the members of a set, and put them on one node.
    if users := [user for user in volume.users if user not in volume.stopped_users]:
        raise FailedPrecondition(
            f"it has no replica, and {', '.join(users)} uses it",
            hint="to move it too, stop that service with `dray stop`, and retry",
        )
    replies = client.transfer_volume(volume.project, volume.name, node, source_node=copy.node)
    with note_if_interrupted(context, name), TransferDisplay(context, name) as display:
        async for reply in replies:
            display.show(reply.progress)
    print(f"{name} is on {node} now", file=context.out, flush=True)


async def warn_of_split(client: Client, context: Context, project: str, node: str) -> None:
    """Name the data of a project that the move of one volume has left on other nodes."""
    try:
        node = await _find_node_name(client, node)
        away = await _list_data_elsewhere(client, project, node)
    except DrayError as error:  # the move itself has succeeded
        context.warn(f"warning: other data of {project} may be on other nodes: {error.message}")
        return
    if left := [f"{volume_display_name(copy.volume)} stays on {copy.node}" for copy in away]:
        context.warn(
            f"warning: {', '.join(left)}; "
            f"`dray volume move {project} {node}` moves the whole project"
        )


async def _find_node_name(client: Client, name_or_id: str) -> str:
    node = (await client.get_node(name_or_id)).node
    return node.record.name if node else name_or_id
