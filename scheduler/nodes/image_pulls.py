"""Looks for the images of services on a node, and pulls them, before it has to start them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

from dray.cluster.node_messages import OpenRelay, ProjectImageRequest
from dray.errors import DeadlineExceeded, DrayError
from dray.images import abbreviate_digests, registry_of
from dray.names import NodeId
from dray.scheduler.planning.replication.groups import ServiceImage
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.views import ImageFetch, ImageInfo, ImageLookup, ImageQuery

__all__ = ["CredentialReader", "ImagePuller"]

PULL_TIMEOUT_S: Final = 1_800.0
QUERY_TIMEOUT_S: Final = 10.0

CredentialReader: TypeAlias = Callable[[str, str], Awaitable[bytes]]
"""Returns a project's login for a registry; empty: it has none."""


class ImagePuller:
    """Pulls images the way that a project's tasks do."""

    def __init__(self, relays: RelayBroker, read_credentials: CredentialReader) -> None:
        """Store the dependencies."""
        self._relays = relays
        self._read_credentials = read_credentials

    async def pull(self, node_id: NodeId, images: tuple[ServiceImage, ...]) -> str:
        """Pull the images that a node lacks; return the first failure, or "" if it has them all."""
        failures = []
        for image in images:
            try:
                await self.pull_one(node_id, image)
            except DrayError as error:
                name = image.reference.partition("@")[0]
                failures.append(f"cannot pull {name}: {abbreviate_digests(error.message)}")
        return next(iter(failures), "")

    async def pull_one(self, node_id: NodeId, image: ServiceImage) -> None:
        """Pull an image unless the node has it.

        Raises:
            DrayError: It cannot be pulled.
        """
        login = await self._read_credentials(image.project, registry_of(image.reference))
        fetch = ImageFetch(image.reference, image.platform, login)
        request = (
            OpenRelay(project_images=ProjectImageRequest(image.project, fetch=fetch))
            if image.is_project_image
            else OpenRelay(fetch_image=fetch)
        )
        try:
            async with (
                asyncio.timeout(PULL_TIMEOUT_S),
                self._relays.open(node_id, request) as relay,
            ):
                async for _ in relay.output():
                    pass
        except TimeoutError:
            raise DeadlineExceeded(f"it took more than {PULL_TIMEOUT_S:g} s") from None

    async def find_image_id(self, node_id: NodeId, lookups: Sequence[ImageLookup]) -> str:
        """Return the id of one of these images on a node; empty: it has none of them.

        Raises:
            DrayError: The node could not be asked.
        """
        request = OpenRelay(inspect_images=ImageQuery(tuple(lookups)))
        try:
            async with (
                asyncio.timeout(QUERY_TIMEOUT_S),
                self._relays.open(node_id, request) as relay,
            ):
                infos = [info async for info in relay.output() if isinstance(info, ImageInfo)]
        except TimeoutError:
            raise DeadlineExceeded(f"no response within {QUERY_TIMEOUT_S:g} s") from None
        return next((info.image_id for info in infos if info.image_id), "")
