"""Lists the layers of local images, and loads archives that omit some of them.

The classic image store does not open the file of a layer that it has. containerd's store refuses an
archive in Docker's format that lacks one. It accepts one in OCI format, but the image may then lack
content and cannot be passed on. So there the omitted layers are read from a local image.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from functools import partial
from typing import Final

from dray.errors import DrayError, InvalidRequest
from dray.images import is_sent
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import EngineJson, uses_containerd_store
from dray.node.runtime.docker.images import (
    load_untagged_image,
    open_image_archive,
    remove_if_unnamed,
    tag_image,
)
from dray.node.runtime.docker.pull import find_image
from dray.node.runtime.interface import LocalLayers

__all__ = ["LayerIndex", "assemble_image"]

OTHER_IMAGES_MAX: Final = 200  # the newest ones; each is inspected once


class LayerIndex:
    """The layers of an engine's images."""

    def __init__(self, client: EngineClient) -> None:
        """Start with an empty cache."""
        self._client = client
        self._layers_by_id: dict[str, tuple[str, ...]] = {}

    async def list_layers(
        self, references: Sequence[str], *, with_others: bool
    ) -> tuple[LocalLayers, ...]:
        """Return the layers of local images; see `Runtime.list_image_layers`."""
        images = [
            LocalLayers(image["Id"], _get_layers(image), reference)
            for reference in references
            if (image := await self._inspect(reference))
        ]
        if with_others:
            listed = await self._client.call("GET", "/images/json")
            listed.sort(key=lambda image: image.get("Created", 0), reverse=True)
            layers_by_id = {}
            for entry in listed[:OTHER_IMAGES_MAX]:
                image_id, tags = entry["Id"], entry.get("RepoTags") or ()
                cached = self._layers_by_id.get(image_id)
                layers = layers_by_id[image_id] = cached or _get_layers(
                    await self._inspect(image_id)
                )
                images.append(LocalLayers(image_id, layers, next(filter(is_sent, tags), "")))
            self._layers_by_id = layers_by_id
        return tuple(images)

    async def _inspect(self, reference: str) -> EngineJson:
        """Return an image's description; nothing if it is missing or damaged."""
        with contextlib.suppress(EngineApiError):
            path = f"/images/{quote_path_segment(reference)}/json"
            image: EngineJson = await self._client.call("GET", path, blames_request=True)
            return image
        return {}


async def assemble_image(
    client: EngineClient, reference: str, chunks: AsyncIterator[bytes], bases: Sequence[LocalLayers]
) -> None:
    """Verify, load and tag an image; see `Runtime.assemble_image`."""
    from dray.node.runtime.image_assembly import ImageAssembler

    needs_all_files = uses_containerd_store(await client.call("GET", "/info"))
    save_image = partial(open_image_archive, client) if needs_all_files else None
    assembler = ImageAssembler(bases, save_image)
    failures: list[DrayError] = []

    async def upload() -> AsyncGenerator[bytes, None]:
        # The request ends normally after a failure, so that the engine finishes its clean-up.
        try:
            async with contextlib.aclosing(assembler.assemble(chunks)) as archive:
                async for chunk in archive:
                    yield chunk
        except DrayError as error:
            failures.append(error)

    try:
        async with contextlib.aclosing(upload()) as archive:
            image_id = await load_untagged_image(client, archive)
    except DrayError:
        if failures:
            raise failures[0] from None
        raise
    # The engine's JSON parser may read other layers from a crafted config than were verified.
    image = await find_image(client, image_id)
    if image is None or _get_layers(image) != assembler.layers:
        await remove_if_unnamed(client, image_id)
        raise InvalidRequest("the loaded image has other layers than its archive")
    await tag_image(client, image_id, reference)


def _get_layers(image: EngineJson) -> tuple[str, ...]:
    return tuple((image.get("RootFS") or {}).get("Layers") or ())
