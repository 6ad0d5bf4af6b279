"""Keeps the images of tasks whose tag was built anew, so that a rollback can return to them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from typing import TYPE_CHECKING

from dray.cluster.running_images import RunningImage
from dray.deploy.images.image_pins import ENGINE_TIMEOUT_S, ImageLookupCollector
from dray.deploy.images.rebuilt_tags import get_image_id
from dray.errors import DrayError
from dray.images import imported_reference, is_sent
from dray.views import ImageIdentity, ImageLayers, ImageLookup

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Task


def list_running_images(outdated: Iterable[Task]) -> tuple[RunningImage, ...]:
    """Return what a write needs to store these tasks' images in their revisions."""
    images = {
        RunningImage(task.slot.service, task.runs_revision, get_image_id(task))
        for task in outdated
        if not is_sent(task.image)
    }
    return tuple(sorted(images))


async def tag_running_images(
    client: Client, outdated: Collection[Task], warn: Callable[[str], None]
) -> None:
    """Give the tasks' images their own names, without which `docker image prune` removes them."""
    tasks = {(task.node_name, task.image, get_image_id(task)): task for task in outdated}

    async def tag(task: Task) -> None:
        if not await _tag_image(client, task):
            warn(
                f"warning: {task.node_name} could not keep the previous {task.image}, "
                f"so a rollback of {task.slot.service} may not find its image"
            )

    await asyncio.gather(*(tag(task) for task in tasks.values() if not is_sent(task.image)))


async def _tag_image(client: Client, task: Task) -> bool:
    """Upload an empty archive, by which a node only names the image that it has."""
    project, image_id = task.slot.project, get_image_id(task)
    lookup = ImageLookup(task.image, image_id, with_layers=True)
    collector = ImageLookupCollector(client, project, {})
    found = (await collector.inspect_local_images(task.node_name, [lookup])).get(lookup)
    if found is None or not found.layers:
        return False
    layers = ImageLayers(found.layers, related=(image_id,))
    identity = ImageIdentity(imported_reference(task.image, image_id), image_id, layers)
    try:
        async with asyncio.timeout(ENGINE_TIMEOUT_S):
            await client.load_image(task.node_name, identity, _empty_archive(), project=project)
    except DrayError, TimeoutError:  # the caller warns
        return False
    return True


async def _empty_archive() -> AsyncGenerator[bytes]:
    yield b""
