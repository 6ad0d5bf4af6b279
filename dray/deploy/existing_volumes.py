"""Refuses a first deployment that could miss the data in local `docker compose` volumes.

dray places a new service on any node with free capacity and creates its volume there, empty. A user
who migrates from `docker compose` has the old volume on one host, and would find the database
without its data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from dray.errors import FailedPrecondition, NotFound
from dray.model import MountKind

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import PlacementConstraint, ProjectSpec, ServiceSpec

__all__ = ["check_existing_compose_volumes"]

_NODE_IDENTITY_KEYS: Final = frozenset({"node.hostname", "node.name", "node.id"})


async def check_existing_compose_volumes(client: Client, project: ProjectSpec) -> None:
    """Refuse a new project whose services might start without data that is on this host.

    Single-node clusters and services that are pinned to a node are exempt.

    Raises:
        FailedPrecondition: The message names the volumes, the services and the fix.
    """
    from dray.deploy.images.docker_client import list_compose_volumes

    if not project.volumes:
        return
    local_volumes = await asyncio.to_thread(list_compose_volumes, project.name)
    names = {volume.key: volume.name for volume in project.volumes if volume.name in local_volumes}
    unpinned = [
        service for service in project.services if _may_start_without_volume(service, names)
    ]
    if not unpinned:
        return
    try:
        await client.get_project(project.name, with_environment=False)
    except NotFound:
        if len((await client.list_nodes()).nodes) < 2:
            return
        volumes = ", ".join(sorted(names.values()))
        services = ", ".join(service.name for service in unpinned)
        raise FailedPrecondition(
            f"Docker on this host has {volumes} from `docker compose`, and dray may run "
            f"{services} on another node, with an empty volume; nothing was changed",
            hint="to keep using the data, pin the service to this node with "
            "`deploy.placement.constraints: [node.hostname == NAME]`; `dray node ls` shows "
            "the NAME",
        ) from None


def _may_start_without_volume(service: ServiceSpec, volumes: Collection[str]) -> bool:
    """Return whether a service has one of the volumes, and no node that it must run on."""
    mounts = service.task.container.mounts
    has_any = any(mount.kind is MountKind.VOLUME and mount.source in volumes for mount in mounts)
    return has_any and not any(map(_is_single_node_constraint, service.placement.constraints))


def _is_single_node_constraint(constraint: PlacementConstraint) -> bool:
    """Return whether a constraint is about one node."""
    is_address = constraint.key == "node.ip" and "/" not in constraint.value
    return is_address or constraint.key in _NODE_IDENTITY_KEYS
