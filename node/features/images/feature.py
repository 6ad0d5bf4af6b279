"""Serves requests to pull, copy and look up images, and to list and free the engine's storage."""

from __future__ import annotations

from typing import Final

from dray.cluster.node_messages import ProjectImageRequest
from dray.node.daemon.node import Feature, Node
from dray.node.features.images.transfers import (
    export_image,
    inspect_images,
    prefetch_image,
    receive_image,
)
from dray.node.runtime.project_images import ImageStore, ProjectImages
from dray.node.session.relays import Relay, make_unsupported_error
from dray.node.session.reports import to_pull_progress_message
from dray.views import (
    ImageFetch,
    ImageIdentity,
    ImageLookup,
    ImageQuery,
    StorageAnswer,
    StorageQuery,
    StorageRemoval,
    StorageRemoved,
)

ITEMS_PER_MESSAGE_MAX: Final = 1_000  # of each kind in one message


def declare_images() -> Feature:
    """Return what the feature contributes to the daemon."""
    return Feature(
        relays={
            "load_image": lambda node, relay, image: _load_image(node.runtime, relay, image),
            "fetch_image": lambda node, relay, image: _fetch_image(node.runtime, relay, image),
            "inspect_images": lambda node, relay, query: _inspect(node.runtime, relay, query),
            "project_images": _serve_project_images,
            "save_image": _save_image,
            "storage": _list_storage,
            "remove_storage": _remove_storage,
        }
    )


async def _serve_project_images(node: Node, relay: Relay, request: ProjectImageRequest) -> None:
    """Serve a tenant's request, with only the images that its project may use."""
    store = ProjectImages(node.runtime, request.project)
    if request.load is not None:
        await _load_image(store, relay, request.load)
    elif request.fetch is not None:
        await _fetch_image(store, relay, request.fetch)
    elif request.query is not None:
        await _inspect(store, relay, request.query)
    else:
        raise make_unsupported_error()


async def _load_image(store: ImageStore, relay: Relay, image: ImageIdentity) -> None:
    await receive_image(store, image, relay.receive_archive())


async def _fetch_image(store: ImageStore, relay: Relay, image: ImageFetch) -> None:
    await relay.stream(
        prefetch_image(store, image),
        lambda progress: relay.send(to_pull_progress_message(image.reference, progress)),
    )


async def _inspect(store: ImageStore, relay: Relay, query: ImageQuery) -> None:
    await relay.stream(inspect_images(store, query), relay.send)


async def _save_image(node: Node, relay: Relay, lookup: ImageLookup) -> None:
    await relay.stream(
        export_image(node.runtime, lookup),
        lambda piece: relay.send_in_chunks(piece) if piece else relay.send_bytes(b""),
    )


async def _list_storage(node: Node, relay: Relay, query: StorageQuery) -> None:
    """Send the listing in parts that each fit a message; at least one."""
    listing = await node.runtime.list_storage(with_sizes=query.with_sizes)
    cache_bytes = listing.build_cache_bytes
    for first in range(0, max(len(listing.images), len(listing.volumes), 1), ITEMS_PER_MESSAGE_MAX):
        part = slice(first, first + ITEMS_PER_MESSAGE_MAX)
        await relay.send(StorageAnswer(listing.images[part], listing.volumes[part], cache_bytes))


async def _remove_storage(node: Node, relay: Relay, removal: StorageRemoval) -> None:
    """Remove the named images and volumes, and send the result for each."""
    for name in removal.images:
        refused = await node.runtime.remove_image(name)
        await relay.send(StorageRemoved(name, refused.message if refused else ""))
    for name in removal.volumes:
        try:
            refused = await node.runtime.remove_volume(name)
        finally:  # the engine may have removed it despite an error
            node.agent.volumes_changed.notify()
        await relay.send(StorageRemoved(name, refused.message if refused else ""))
    if removal.build_cache:
        await relay.send(StorageRemoved(freed_bytes=await node.runtime.remove_build_cache()))
