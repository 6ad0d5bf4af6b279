"""Tags the images before and after a rebuild on a node, so that revisions can name them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable
from typing import TYPE_CHECKING, Final

from dray.cluster.running_images import RunningImage
from dray.deploy.images.image_pins import ENGINE_TIMEOUT_S, ImageLookupCollector
from dray.deploy.images.rebuilt_tags import Rebuild, describe_task, get_image_id
from dray.errors import DrayError
from dray.images import imported_reference, is_imported, is_sent
from dray.model import NodeCondition
from dray.views import ImageIdentity, ImageLayers, ImageLookup

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import ServiceChange

_CONCURRENT_LOOKUPS_MAX: Final = 32
_PREVIEW_TIMEOUT_S: Final = 5.0  # a revert is often urgent


def list_running_images(rebuilds: Iterable[Rebuild]) -> tuple[RunningImage, ...]:
    """Return what a write needs to store the old images in their revisions."""
    images = {RunningImage(item.service, item.revision, item.old_id) for item in rebuilds}
    return tuple(sorted(images))


async def keep_images(
    client: Client,
    project: str,
    rebuilds: Collection[Rebuild],
    warn: Callable[[str], None],
    *,
    names_new: bool = False,
) -> tuple[RunningImage, ...]:
    """Give the old images their own tags, which outlast `docker image prune`; return them.

    Args:
        names_new: The new revisions name their images too, so that they follow no further build
            by themselves. That is for `up`, which looks for one each time.
    """
    old = {(item.node, item.tag, item.old_id) for item in rebuilds if item.old_id}
    for node, tag, image_id in sorted(old):
        if not await _tag_image(client, project, node, tag, image_id):
            warn(f"warning: {node} could not keep the previous {tag}, which a rollback would need")
    new = await _tag_new_images(client, project, rebuilds) if names_new else {}
    images = {
        RunningImage(item.service, item.revision, item.old_id, new.get(item.tag, ""))
        for item in rebuilds
    }
    return tuple(sorted(images))


async def keep_reverted_images(
    client: Client,
    project: str,
    preview: Awaitable[Iterable[ServiceChange]],
    warn: Callable[[str], None],
) -> tuple[RunningImage, ...]:
    """Keep the builds that a revert replaces by earlier ones, so that it can be undone too."""
    with contextlib.suppress(DrayError, TimeoutError):  # the revert itself reports a refusal
        async with asyncio.timeout(_PREVIEW_TIMEOUT_S):
            services = {
                change.service
                for change in await preview
                if any(
                    item.path == "image" and is_imported(item.after) and not is_sent(item.before)
                    for item in change.changes
                )
            }
            tasks = (await client.list_tasks(project)).tasks if services else ()
        replaced = [
            describe_task(task)
            for task in tasks
            if task.slot.service in services and get_image_id(task) and not is_sent(task.image)
        ]
        return await keep_images(client, project, replaced, warn)
    return ()


async def _tag_new_images(
    client: Client, project: str, rebuilds: Collection[Rebuild]
) -> dict[str, str]:
    """Return the ids by tag. Where the nodes' tags may differ, each node goes on using its own."""
    nodes = (await client.list_nodes()).nodes
    if any(node.condition is not NodeCondition.READY for node in nodes):
        return {}
    names = [node.record.name for node in nodes]
    collector, slots = (
        ImageLookupCollector(client, project, {}),
        asyncio.Semaphore(_CONCURRENT_LOOKUPS_MAX),
    )
    ids: dict[str, set[str]] = {item.tag: set() for item in rebuilds}

    async def look_up(node: str) -> bool:
        async with slots:
            images = await collector.inspect_local_images(node, map(ImageLookup, ids))
        for lookup, image in images.items():
            ids[lookup.reference].add(image.image_id)
        return len(images) == len(ids)

    if not all(await asyncio.gather(*map(look_up, names))):
        return {}
    agreed = {(r.node, r.tag, r.new_id) for r in rebuilds if ids[r.tag] - {""} == {r.new_id}}
    return {
        tag: image_id
        for node, tag, image_id in sorted(agreed)
        if await _tag_image(client, project, node, tag, image_id)
    }


async def _tag_image(client: Client, project: str, node: str, tag: str, image_id: str) -> bool:
    """Upload an empty archive, by which a node only names the image that it has."""
    lookup = ImageLookup(tag, image_id, with_layers=True)
    collector = ImageLookupCollector(client, project, {})
    found = (await collector.inspect_local_images(node, [lookup])).get(lookup)
    if found is None or not found.layers:
        return False
    layers = ImageLayers(found.layers, related=(image_id,))
    identity = ImageIdentity(imported_reference(tag, image_id), image_id, layers)
    try:
        async with asyncio.timeout(ENGINE_TIMEOUT_S):
            await client.load_image(node, identity, _empty_archive(), project=project)
    except DrayError, TimeoutError:  # the caller warns, or does without the name
        return False
    return True


async def _empty_archive() -> AsyncGenerator[bytes]:
    yield b""
