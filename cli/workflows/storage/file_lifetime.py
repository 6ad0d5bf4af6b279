"""Says how long a file lasts that `dray cp` has put outside a container's mounts."""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.workflows.wait.started import fetch_replicas
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.cli.base.targets import ServiceTarget
    from dray.client import Client
    from dray.views import Task

TIMEOUT_S: Final = 3.0  # the copy has succeeded already
_KEPT: Final = (
    "it survives a crash, a reboot, `dray stop` and `dray restart`, but not an update, "
    "a move to another node or a failover"
)
_REPLACED: Final = "it is lost at the next restart, since this service then gets a new container"


async def describe_lifetime(client: Client, target: ServiceTarget, path: str, name: str) -> str:
    """Return a note about a copy; empty: it is in a mount.

    Args:
        path: The copy's path in the container, or the directory that it was put into.
        name: Its name in that directory.
    """
    destination, lifetime = posixpath.join(path, name), "a new container does not have it"
    try:
        async with asyncio.timeout(TIMEOUT_S):
            service, tasks = await fetch_replicas(client, target)
            spec = service.record.spec
            lifetime = _KEPT if spec.keeps_containers else _REPLACED
            if _is_below(destination, (mount.target for mount in spec.task.container.mounts)):
                return ""
            if _is_below(destination, await _fetch_image_volumes(client, target, tasks)):
                return ""
    except DrayError, TimeoutError:  # the note says that the mounts are unknown
        return f"unless the copy is in a volume, {lifetime}"
    return f"the copy is outside the container's mounts: {lifetime}"


async def _fetch_image_volumes(
    client: Client, target: ServiceTarget, tasks: Sequence[Task]
) -> list[str]:
    """Return the paths of a service's anonymous volumes; only nodes know an image's `VOLUME`s."""
    node = next((task.node_name for task in tasks if task.node_name), "")
    volumes = (await client.list_storage(node)).volumes if node else ()
    keys = (parse_anonymous_key(v.key) for v in volumes if v.project == target.project and v.users)
    return [key.container_path for key in keys if key and key.service == target.service]


def _is_below(path: str, directories: Iterable[str]) -> bool:
    path = f"{posixpath.normpath(path)}/"
    return any(path.startswith(f"{directory.rstrip('/')}/") for directory in directories)
