"""Refuses a revert to a built image that no node has: it would stop tasks and start none.

A revert is often urgent, so it goes ahead whenever the cluster cannot tell where the image is.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from dray.client import Client, Write
from dray.errors import DrayError, FailedPrecondition
from dray.images import IMAGES_PER_QUERY_MAX, is_sent
from dray.model import NodeCondition
from dray.views import ImageLookup, ImageQuery, ServiceChange, SlotState

if TYPE_CHECKING:
    from dray.deploy.images.calls import ImageCalls

__all__ = ["check_service_revert", "require_built_images"]

SEARCH_TIMEOUT_S: Final = 10.0
CONCURRENT_QUERIES_MAX: Final = 16


async def check_service_revert(
    client: Client, project: str, service: str, revision: int | None = None
) -> None:
    """Plan the revert of one service, and check it with `require_built_images`."""
    plan = await client.revert_service(project, service, revision, Write(dry_run=True))
    await require_built_images(client, project, [plan.service] if plan.service else [])


async def require_built_images(
    client: ImageCalls, project: str, changes: Iterable[ServiceChange]
) -> None:
    """Check that the built images which a planned revert brings back are on a ready node.

    Raises:
        FailedPrecondition: Every ready node has responded that it lacks one of them.
    """
    services = {
        change.after: service.service
        for service in changes
        for change in service.changes
        if change.path == "image" and is_sent(change.after)
    }
    if not services:
        return
    try:
        async with asyncio.timeout(SEARCH_TIMEOUT_S):
            missing = await _find_missing_images(client, project, set(services))
    except (DrayError, TimeoutError):
        return
    if missing:
        image = min(missing)
        raise FailedPrecondition(
            f"no ready node has {image}, the built image of {project}/{services[image]}; "
            "nothing was changed",
            hint="check out that release's source and run `dray up --build`",
        )


async def _find_missing_images(client: ImageCalls, project: str, images: set[str]) -> set[str]:
    """Return the images that no ready node has. A running task's image is copied by its id."""
    nodes = (await client.list_nodes()).nodes
    ready = [node.record.name for node in nodes if node.condition is NodeCondition.READY]
    if not ready:
        return set()
    for first in range(0, len(ready), CONCURRENT_QUERIES_MAX):
        batch, wanted = ready[first : first + CONCURRENT_QUERIES_MAX], sorted(images)
        queries = (_find_on_node(client, project, node, wanted) for node in batch)
        for found in await asyncio.gather(*queries):
            images = images - found
        if not images:
            return images
    tasks = (await client.list_tasks(project, ())).tasks
    return images - {task.image for task in tasks if task.state is SlotState.RUNNING}


async def _find_on_node(
    client: ImageCalls, project: str, node: str, images: Sequence[str]
) -> set[str]:
    """Return the images that a node has or, if it fails, may have."""
    possible = set(images)
    with contextlib.suppress(DrayError):
        for first in range(0, len(images), IMAGES_PER_QUERY_MAX):
            batch = images[first : first + IMAGES_PER_QUERY_MAX]
            query = ImageQuery(tuple(map(ImageLookup, batch)))
            async with contextlib.aclosing(
                client.inspect_images(node, query, project=project)
            ) as results:
                async for info in results:
                    if not info.image_id and 0 <= info.index < len(batch):
                        possible.discard(batch[info.index])
    return possible
