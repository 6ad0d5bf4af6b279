"""Removes the volumes of some services, for `down`, `rm -v` and `up -V`.

The leader and the nodes decide what may be removed, as they do for `dray volume rm`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, TypeAlias

from dray.cli.workflows.storage.inventory import fetch_inventory
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.errors import FailedPrecondition, Unavailable
from dray.views import StorageRemoval

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.views import StoredVolume

NodeVolume: TypeAlias = "tuple[str, StoredVolume]"


def find_owner(volume: StoredVolume) -> str:
    """Return the service of an anonymous volume; empty: it is a named one."""
    key = parse_anonymous_key(volume.key)
    return key.service if key else ""


async def find_volumes(
    client: Client, project: str, is_wanted: Callable[[StoredVolume], bool]
) -> list[NodeVolume]:
    """Return some of a project's volumes with their nodes, for `remove_volumes`.

    Raises:
        Unavailable: A node does not respond, and a service would get its volumes back.
        PermissionDenied: The user may not remove volumes.
    """
    inventory = await fetch_inventory(client)
    if inventory.skipped_node_messages:
        raise Unavailable(
            f"cannot find all volumes of {project}: {'; '.join(inventory.skipped_node_messages)}",
            retryable=False,
            hint="see `dray node ls`",
        )
    found = [
        (node, volume)
        for node, storage in inventory.storage_by_node.items()
        for volume in storage.volumes
        if volume.project == project and is_wanted(volume)
    ]
    if found:  # an empty removal is refused like a real one, before any container is stopped
        async for _ in client.remove_storage(found[0][0], StorageRemoval()):
            pass
    return found


async def remove_volumes(client: Client, context: Context, volumes: Iterable[NodeVolume]) -> None:
    """Remove volumes with their data.

    Raises:
        FailedPrecondition: One is in use.
    """
    for node, volume in volumes:
        removal = StorageRemoval(volumes=(volume.name,), removes_kept_containers=True)
        for result in [result async for result in client.remove_storage(node, removal)]:
            name = f"{volume.project}/{volume.key}"
            if result.problem:
                raise FailedPrecondition(f"volume {name} stays on {node}: {result.problem}")
            context.warn(f"volume {name} removed from {node}")
