"""Resolves image digests for the leader, and exports local images for other nodes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from dataclasses import replace
from typing import Final

from dray.errors import NotFound, Unavailable
from dray.image_archive import omit_held_layers
from dray.images import reference_for_copied_image, registry_of
from dray.node.runtime.core.logins import parse_credentials
from dray.node.runtime.interface import Refused, Runtime
from dray.node.runtime.project_images import ImageStore
from dray.views import ImageInfo, ImageLookup, ImageQuery

__all__ = ["export_image", "inspect_images"]

CONCURRENT_LOOKUPS_MAX: Final = 8
LOOKUP_TIMEOUT_S: Final = 10.0  # before a copy; after it the leader asks the next node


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
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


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
