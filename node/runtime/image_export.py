"""Reads a local image as an archive, for another node or a backup."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from dataclasses import replace
from typing import Final

from dray.errors import NotFound, Unavailable
from dray.image_archive import omit_held_layers
from dray.images import reference_for_copied_image
from dray.node.runtime.interface import Runtime
from dray.node.runtime.project_images import ImageFinder
from dray.views import ImageLookup

LOOKUP_TIMEOUT_S: Final = 10.0  # before a copy; after it the leader asks the next node


async def export_image(runtime: Runtime, lookup: ImageLookup) -> AsyncGenerator[bytes]:
    """Yield a local image, pulled or copied, as an archive without tags and held layers.

    Raises:
        NotFound: The node lacks it.
        Unavailable: Its engine does not respond.
    """
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            image = await ImageFinder(runtime).find(lookup)
            if not image.image_id and not lookup.image_id:
                copy = replace(lookup, reference=reference_for_copied_image(lookup.reference))
                image = await runtime.inspect_image(copy)
    except TimeoutError:
        raise Unavailable(f"a Docker Engine did not respond for {LOOKUP_TIMEOUT_S:g} s") from None
    if not image.image_id:
        raise NotFound(f"there is no image {lookup.reference} on this node")

    async def save() -> AsyncGenerator[bytes]:
        async with runtime.save_image(image.image_id) as pieces:
            async for piece in pieces:
                yield piece

    async with contextlib.aclosing(omit_held_layers(save, frozenset(lookup.held_chains))) as pieces:
        async for piece in pieces:
            yield piece
