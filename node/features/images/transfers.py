"""Pulls, looks up, receives and exports images at the leader's request."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from typing import Final

from dray.errors import (
    DrayError,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from dray.image_archive import compute_chain_ids, count_held_layers, omit_held_layers
from dray.images import HELD_LAYERS_KEY, has_same_content, reference_for_copied_image, registry_of
from dray.model import ImageOptions
from dray.node.runtime.core.logins import parse_credentials
from dray.node.runtime.interface import (
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
    Runtime,
)
from dray.node.runtime.project_images import ImageStore
from dray.node.system.signals import cancel_and_wait
from dray.utils.chunks import prepend_chunk
from dray.views import ImageFetch, ImageIdentity, ImageInfo, ImageLookup, ImageQuery

PROGRESS_INTERVAL_S: Final = 1.0

_PERMANENT_ERRORS: Final[dict[RefusalKind, type[DrayError]]] = {
    RefusalKind.IMAGE_NOT_FOUND: NotFound,
    RefusalKind.IMAGE_DENIED: PermissionDenied,
}
"""Permanent errors: every node gets them until the user fixes the name or credentials."""

CONCURRENT_LOOKUPS_MAX: Final = 8
LOOKUP_TIMEOUT_S: Final = 10.0  # before a copy; after it the leader asks the next node


async def prefetch_image(
    runtime: ImageStore, image: ImageFetch
) -> AsyncGenerator[PullProgress, None]:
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
        pulling.cancel()
        await asyncio.wait({pulling})
    if isinstance(outcome, Refused):
        raise _make_pull_error(image, outcome)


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


async def inspect_images(runtime: ImageStore, query: ImageQuery) -> AsyncGenerator[ImageInfo, None]:
    """Yield each image's information when ready, so a slow registry delays no other."""
    slots = asyncio.Semaphore(CONCURRENT_LOOKUPS_MAX)

    async def inspect(index: int, lookup: ImageLookup) -> ImageInfo:
        async with slots:
            if query.in_registry:
                return replace(await _resolve_in_registry(runtime, lookup), index=index)
            return replace(await runtime.inspect_image(lookup), index=index)

    tasks = [asyncio.create_task(inspect(*item)) for item in enumerate(query.images)]
    pending = set(tasks)
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                yield task.result()
    finally:
        await cancel_and_wait(*tasks)


async def _resolve_in_registry(runtime: ImageStore, lookup: ImageLookup) -> ImageInfo:
    login = parse_credentials(lookup.auth, registry_of(lookup.reference)) if lookup.auth else None
    if isinstance(login, Refused):
        return ImageInfo(problem=login.message)
    digest = await runtime.resolve_image(lookup.reference, login)
    if isinstance(digest, Refused):
        return ImageInfo(problem=digest.message)
    return ImageInfo(digests=(digest,))


async def export_image(runtime: Runtime, lookup: ImageLookup) -> AsyncGenerator[bytes, None]:
    """Yield a local image, pulled or copied, as an archive without tags and held layers.

    Raises:
        NotFound: The node lacks it.
        Unavailable: Its engine does not respond.
    """
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            image = await runtime.inspect_image(lookup)
            if not image.image_id and not lookup.image_id:
                copy = replace(lookup, reference=reference_for_copied_image(lookup.reference))
                image = await runtime.inspect_image(copy)
    except TimeoutError:
        raise Unavailable(f"a Docker Engine did not respond for {LOOKUP_TIMEOUT_S:g} s") from None
    if not image.image_id:
        raise NotFound(f"there is no image {lookup.reference} on this node")

    async def save() -> AsyncGenerator[bytes, None]:
        async with runtime.save_image(image.image_id) as pieces:
            async for piece in pieces:
                yield piece

    async with contextlib.aclosing(omit_held_layers(save, frozenset(lookup.held_chains))) as pieces:
        async for piece in pieces:
            yield piece


async def receive_image(
    store: ImageStore, image: ImageIdentity, chunks: AsyncIterator[bytes]
) -> None:
    """Load an archive, unless the node has the image, also under a related name.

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
        if has_same_content(base.reference, reference) and base.layers == layers.digests:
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
