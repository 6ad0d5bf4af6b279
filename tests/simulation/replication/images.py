"""Simulates the nodes' images and the registry, for the real `ImagePuller`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from dray.cluster.relay_messages import OpenRelay
from dray.errors import NotFound, Unavailable
from dray.images import HELD_LAYERS_KEY
from dray.views import ImageInfo, ImageLookup

if TYPE_CHECKING:
    from tests.simulation.replication.node import SimNode

_PIECE_INTERVAL_S = 1.0


def is_for_images(request: OpenRelay) -> bool:
    """Return whether an `ImageRelay` serves a request."""
    kinds = (request.inspect_images, request.fetch_image, request.save_image, request.load_image)
    return any(kinds)


class ImageRelay:
    """One request. An archive is the id of its image, after some padding."""

    def __init__(self, node: SimNode, request: OpenRelay) -> None:
        """Open it."""
        self.copied_bytes = 0
        self._node, self._world, self._request, self._life = node, node.world, request, node.life
        self._archive = b""
        self._has_input = asyncio.Event()

    async def send(self, piece: bytes) -> None:
        """Take a piece of an archive."""
        self._archive += piece

    async def end_input(self) -> None:
        """End the archive."""
        self._has_input.set()

    def check_link(self) -> bool:
        """Return whether its node is still there."""
        return self._node.life == self._life and self._world.is_reachable(self._node)

    async def output(self) -> AsyncIterator[ImageInfo | bytes]:
        """Yield what the node sends."""
        request, images = self._request, self._node.images
        await self._wait(0.01)
        if query := request.inspect_images:
            for index, lookup in enumerate(query.images):
                yield ImageInfo(index, self._find(lookup))
        elif fetch := request.fetch_image:
            if self._world.is_registry_down:
                raise Unavailable("the registry is down")
            if fetch.reference not in self._world.registry:
                raise NotFound("no such repository", context={"image": fetch.reference})
            images[fetch.reference] = self._world.registry[fetch.reference]
        elif lookup := request.save_image:
            if not (image_id := self._find(lookup)):
                raise NotFound("no such image")
            for _ in range(round(self._world.image_transfer_s / _PIECE_INTERVAL_S)):
                await self._wait(_PIECE_INTERVAL_S)
                yield b" "
            yield image_id.encode()
        elif request.load_image.reference not in images:
            await self._has_input.wait()
            await self._wait(0.01)
            if not self._archive:
                raise NotFound("no such image", context={HELD_LAYERS_KEY: "0"})
            if self._node.is_image_disk_broken:
                raise Unavailable("input/output error")
            images[request.load_image.reference] = self._archive.decode().strip()

    def _find(self, lookup: ImageLookup) -> str:
        images = self._node.images
        if lookup.image_id:
            return lookup.image_id if lookup.image_id in images.values() else ""
        return images.get(lookup.reference, "")

    async def _wait(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)
        if not self.check_link():
            raise Unavailable(f"node {self._node.name} was lost")
