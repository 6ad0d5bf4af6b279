"""Serves requests to pull, copy and look up images, and to list and free the engine's storage."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.relay_messages import ProjectImageRequest, TaskImageTarget
from dray.errors import (
    DrayError,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from dray.image_archive import compute_chain_ids, count_held_layers
from dray.images import HELD_LAYERS_KEY, has_same_content, registry_of
from dray.model import ImageOptions, PullPolicy
from dray.node.agent.tasks.images import PlatformChecker
from dray.node.daemon.node import Feature, Node
from dray.node.features.images.emulation import find_emulated_architectures
from dray.node.features.images.tags import move_tag
from dray.node.runtime.core.images import parse_credentials
from dray.node.runtime.core.volumes import LABEL_VOLUME_KEY, LABEL_VOLUME_PROJECT
from dray.node.runtime.image_export import export_image
from dray.node.runtime.interface import (
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
)
from dray.node.runtime.project_images import ImageFinder, ImageStore, ProjectImages
from dray.node.session.relays import Relay, make_unsupported_error
from dray.node.session.reports import to_pull_progress_message
from dray.node.system.signals import cancel_and_discard
from dray.node.volumes.pool.runtime import mark_moved_volume
from dray.utils.chunks import prepend_chunk
from dray.utils.timeouts import cancel_and_wait
from dray.views import (
    ImageFetch,
    ImageIdentity,
    ImageInfo,
    ImageLookup,
    ImageQuery,
    StorageAnswer,
    StorageQuery,
    StorageRemoval,
    StorageRemoved,
)

ITEMS_PER_MESSAGE_MAX: Final = 1_000  # of each kind in one message

PROGRESS_INTERVAL_S: Final = 1.0

_PERMANENT_ERRORS: Final[dict[RefusalKind, type[DrayError]]] = {
    RefusalKind.IMAGE_NOT_FOUND: NotFound,
    RefusalKind.IMAGE_DENIED: PermissionDenied,
}
"""Permanent errors: every node gets them until the user fixes the name or credentials."""

CONCURRENT_LOOKUPS_MAX: Final = 8


def declare_images() -> Feature:
    """Return what the feature contributes to the daemon."""
    return Feature(
        relays={
            "load_image": lambda node, relay, image: _load_image(node.runtime, relay, image),
            "fetch_image": lambda node, relay, image: _fetch_image(node.runtime, relay, image),
            "inspect_images": lambda node, relay, query: _inspect(node, node.runtime, relay, query),
            "project_images": _serve_project_images,
            "save_image": _save_image,
            "task_image": _load_task_image,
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
        await _inspect(node, store, relay, request.query)
    else:
        raise make_unsupported_error()


async def _load_image(store: ImageStore, relay: Relay, image: ImageIdentity) -> None:
    await receive_image(store, image, relay.receive_archive())


async def _load_task_image(node: Node, relay: Relay, target: TaskImageTarget) -> None:
    await node.peer_images.receive(target.task_id, relay.receive_archive())


async def _fetch_image(store: ImageStore, relay: Relay, image: ImageFetch) -> None:
    await relay.stream(
        prefetch_image(store, image),
        lambda progress: relay.send(to_pull_progress_message(image.reference, progress)),
    )


async def _inspect(node: Node, store: ImageStore, relay: Relay, query: ImageQuery) -> None:
    platforms = PlatformChecker(node.runtime, find_emulated_architectures)
    await relay.stream(inspect_images(store, query, platforms), relay.send)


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
            volume = await node.runtime.find_volume(name)
            # `dray prune` removes anonymous volumes, and must not cost a service its container.
            labels = dict(volume.labels) if volume else {}
            project, key = labels.get(LABEL_VOLUME_PROJECT, ""), labels.get(LABEL_VOLUME_KEY, "")
            if volume and (removal.removes_kept_containers or not parse_anonymous_key(key)):
                await node.agent.remove_kept_containers(name)
            refused = await node.runtime.remove_volume(name)
            if removal.has_moved and refused is None:
                await mark_moved_volume(node.runtime, name, project, key)
        finally:  # the engine may have removed it despite an error
            node.agent.volumes_changed.notify()
        await relay.send(StorageRemoved(name, refused.message if refused else ""))
    if removal.build_cache:
        freed_bytes = await node.runtime.remove_build_cache(removal.build_cache_unused_s)
        await relay.send(StorageRemoved(freed_bytes=freed_bytes))


async def prefetch_image(runtime: ImageStore, image: ImageFetch) -> AsyncGenerator[PullProgress]:
    """Pull an image; yield the progress about once a second.

    Nothing is yielded when the image is on the node already.

    Raises:
        NotFound: The registry has no such image. `context` names it, here and in the next.
        PermissionDenied: The registry wants other credentials.
        ResourceExhausted: The disk is full.
        DrayError: It cannot be pulled now; `context` as above, unless only this node is concerned.
    """
    credentials = _parse_credentials(image)
    newest: list[PullProgress] = []
    changed = asyncio.Event()

    def note(progress: PullProgress) -> None:
        newest[:] = [progress]
        changed.set()

    options = ImageOptions(image.reference, image.platform)
    pulling: asyncio.Task[PullResult | Refused] = asyncio.create_task(
        runtime.pull(options, credentials=credentials, progress=note), name="fetch"
    )
    pulling.add_done_callback(lambda _: changed.set())
    try:
        while not pulling.done():
            await changed.wait()
            changed.clear()
            if newest:
                yield newest.pop()
                await asyncio.wait({pulling}, timeout=PROGRESS_INTERVAL_S)
        outcome = pulling.result()
    finally:
        await cancel_and_wait(pulling)
    if isinstance(outcome, Refused):
        raise _make_pull_error(image, outcome)
    if image.moves_tag:
        await move_tag(runtime, image.reference, outcome.image_digest)


def _parse_credentials(image: ImageFetch) -> RegistryCredentials | None:
    if not image.auth:
        return None
    login = parse_credentials(image.auth, registry_of(image.reference))
    if isinstance(login, Refused):
        raise _make_pull_error(image, login)
    return login


def _make_pull_error(image: ImageFetch, refused: Refused) -> DrayError:
    kind = _PERMANENT_ERRORS.get(refused.kind, FailedPrecondition)
    kind = Unavailable if refused.retryable else kind
    kind = ResourceExhausted if refused.kind is RefusalKind.DISK_FULL else kind
    is_elsewhere = refused.kind is RefusalKind.WRONG_PLATFORM  # another node may run it
    return kind(refused.message, context={} if is_elsewhere else {"image": image.reference})


async def inspect_images(
    runtime: ImageStore, query: ImageQuery, platforms: PlatformChecker
) -> AsyncGenerator[ImageInfo]:
    """Yield each image's information when ready, so a slow registry delays no other."""
    slots, finder = asyncio.Semaphore(CONCURRENT_LOOKUPS_MAX), ImageFinder(runtime)

    async def inspect(index: int, lookup: ImageLookup) -> ImageInfo:
        async with slots:
            if query.in_registry:
                return replace(await _resolve_in_registry(runtime, lookup), index=index)
            info = await finder.find(lookup)
            if info.image_id and lookup.with_platform_check:
                info = replace(info, problem=await _check_platform(runtime, lookup, platforms))
            return replace(info, index=index)

    tasks = [asyncio.create_task(inspect(*item)) for item in enumerate(query.images)]
    pending = set(tasks)
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                yield task.result()
    finally:
        await cancel_and_discard(*tasks)


async def _check_platform(store: ImageStore, lookup: ImageLookup, checker: PlatformChecker) -> str:
    """Return why a task could not start from a local image; empty: it could."""
    image = ImageOptions(lookup.reference, lookup.platform, pull_policy=PullPolicy.NEVER)
    local = await store.pull(image)
    refused = isinstance(local, PullResult) and await checker.check_image_platform(image, local)
    return refused.message if refused else ""


async def _resolve_in_registry(runtime: ImageStore, lookup: ImageLookup) -> ImageInfo:
    login = parse_credentials(lookup.auth, registry_of(lookup.reference)) if lookup.auth else None
    if isinstance(login, Refused):
        return ImageInfo(problem=login.message)
    digest = await runtime.resolve_image(lookup.reference, login)
    if isinstance(digest, Refused):
        return ImageInfo(problem=digest.message)
    if not lookup.with_layers:
        return ImageInfo(digests=(digest,))
    pinned = ImageOptions(f"{lookup.reference.partition('@')[0]}@{digest}", lookup.platform)
    layers = await runtime.fetch_registry_layers(pinned, login)
    if isinstance(layers, Refused):
        return ImageInfo(digests=(digest,), problem=layers.message)
    return ImageInfo(digests=(digest,), layers=layers)


async def receive_image(
    store: ImageStore, image: ImageIdentity, chunks: AsyncIterator[bytes]
) -> None:
    """Load an archive, unless the node has the image, also under another name.

    Raises:
        NotFound: The archive is empty. With `image.layers`, the error's context tells how many of
            them the node has.
        InvalidRequest: The archive does not contain the image.
    """
    reference, layers = image.reference, image.layers
    if layers is None:
        await store.load_image(reference, image.image_id, chunks)
        return
    if (await store.inspect_image(ImageLookup(reference))).image_id:
        return
    bases = await store.list_image_layers(layers.related)
    for base in bases:
        is_same = base.image_id == image.image_id or has_same_content(base.reference, reference)
        if is_same and base.layers == layers.digests:
            await store.tag_image(base.image_id, reference)
            return
    if first := await anext(chunks, b""):
        await store.assemble_image(reference, prepend_chunk(first, chunks), bases)
        return
    chains = {chain for base in bases for chain in compute_chain_ids(base.layers)}
    raise NotFound(
        f"there is no image {reference} on this node",
        context={HELD_LAYERS_KEY: str(count_held_layers(layers.digests, chains))},
    )
