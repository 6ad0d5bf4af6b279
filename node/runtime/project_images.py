"""Gives a tenant's project its own namespace in the node's image store.

An image enters it only by the project's upload, by a pull with the project's credentials, or by a
copy from the same project on another node. Its name in the engine (`project_image_name`) is the
record of that, so restarts need no registry. Layers are still stored once for all projects.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from typing import TypeAlias

from dray.errors import NotFound
from dray.images import (
    has_same_content,
    is_meant,
    is_named_after,
    is_reference,
    is_sent,
    project_image_name,
    strip_content_tag,
)
from dray.model import ImageOptions, PullPolicy
from dray.node.runtime.interface import (
    ContainerRequest,
    CreateResult,
    LocalLayers,
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
    Runtime,
)
from dray.utils.chunks import prepend_chunk
from dray.views import ImageInfo, ImageLookup


class ProjectImages:
    """The methods of `Runtime` that take an image name, confined to one project."""

    def __init__(self, runtime: Runtime, project: str) -> None:
        """Wrap the node's runtime."""
        self._runtime = runtime
        self._project = project

    async def pull(
        self,
        image: ImageOptions,
        *,
        credentials: RegistryCredentials | None = None,
        progress: Callable[[PullProgress], None] | None = None,
    ) -> PullResult | Refused:
        """Make an image available to the project, according to its pull policy."""
        if not is_reference(image.reference):
            return Refused(RefusalKind.INVALID, "it is not a valid image reference")
        if is_sent(image.reference):
            image = replace(image, pull_policy=PullPolicy.NEVER)
        return await self._runtime.pull_as(
            self._to_local_name(image.reference), image, credentials=credentials, progress=progress
        )

    async def create(self, request: ContainerRequest) -> CreateResult | Refused:
        """Create a container from one of the project's images."""
        image = request.spec.image
        local = replace(image, reference=self._to_local_name(image.reference))
        return await self._runtime.create(replace(request, spec=replace(request.spec, image=local)))

    async def list_image_volumes(self, reference: str) -> tuple[str, ...] | Refused:
        """Return the paths that one of the project's images declares with `VOLUME`."""
        return await self._runtime.list_image_volumes(self._to_local_name(reference))

    async def inspect_image(self, lookup: ImageLookup) -> ImageInfo:
        """Return the id and digests of an image; any image but the project's counts as missing."""
        local = ImageLookup(self._to_local_name(lookup.reference), platform=lookup.platform)
        image_id = (await self._runtime.inspect_image(local)).image_id
        if not image_id or lookup.image_id not in ("", image_id):
            return ImageInfo()
        return await self._runtime.inspect_image(replace(lookup, image_id=image_id))

    async def resolve_image(
        self, reference: str, credentials: RegistryCredentials | None
    ) -> str | Refused:
        """Return the digest that a registry has for a reference, without the node's login."""
        return await self._runtime.resolve_image(reference, credentials, with_node_login=False)

    async def fetch_registry_layers(
        self, image: ImageOptions, login: RegistryCredentials | None
    ) -> tuple[str, ...] | Refused:
        """Return the layers that an image has in its registry, without the node's login."""
        return await self._runtime.fetch_registry_layers(image, login, with_node_login=False)

    async def import_image(self, reference: str, chunks: AsyncIterator[bytes]) -> None:
        """Load an archive without tags as one of the project's images."""
        await self._runtime.import_image(self._to_local_name(reference), chunks)

    async def load_image(self, reference: str, image_id: str, chunks: AsyncIterator[bytes]) -> None:
        """Load an uploaded archive, whatever names it contains; see `Runtime.load_image`."""
        present = await self.inspect_image(ImageLookup(reference))
        if is_meant(reference, image_id, present.image_id):
            return
        first = await anext(chunks, b"")
        if not first:
            raise NotFound(f"there is no image {reference} on this node")
        await self.assemble_image(reference, prepend_chunk(first, chunks), ())

    async def list_image_layers(self, references: Sequence[str]) -> tuple[LocalLayers, ...]:
        """Return the layers of those images that the project has, and of no others."""
        by_name = {self._to_local_name(reference): reference for reference in references}
        images = await self._runtime.list_image_layers(tuple(by_name), with_others=False)
        return tuple(replace(image, reference=by_name[image.reference]) for image in images)

    async def assemble_image(
        self, reference: str, chunks: AsyncIterator[bytes], bases: Sequence[LocalLayers]
    ) -> None:
        """Load an archive as one of the project's images; `bases` are from `list_image_layers`."""
        await self._runtime.assemble_image(self._to_local_name(reference), chunks, bases)

    async def tag_image(self, image_id: str, reference: str) -> None:
        """Give an image from `list_image_layers` another name in the project."""
        await self._runtime.tag_image(image_id, self._to_local_name(reference))

    def _to_local_name(self, reference: str) -> str:
        return project_image_name(self._project, reference)


ImageStore: TypeAlias = Runtime | ProjectImages
"""All images of the node, or those of one project."""


class ImageFinder:
    """Looks images up for one request, and lists the store at most once for that."""

    def __init__(self, store: ImageStore) -> None:
        """Search only this store, so that a tenant finds no image outside its project."""
        self._store = store
        self._listing: Sequence[LocalLayers] | None = None
        self._listing_lock = asyncio.Lock()

    async def find(self, lookup: ImageLookup) -> ImageInfo:
        """Look an image up. One that is named after its id or content may have lost that name."""
        reference, image = lookup.reference, await self._store.inspect_image(lookup)
        if image.image_id or lookup.image_id or not is_sent(reference):
            return image
        # The listing omits old images, and nameless ones on which others are built.
        by_tag = replace(lookup, reference=strip_content_tag(reference))
        by_id = replace(lookup, image_id=reference.rpartition("-")[2])
        for candidate in (by_tag, by_id):
            image = await self._store.inspect_image(replace(candidate, with_identity=True))
            if is_named_after(reference, image.image_id, image.content_digest):
                return image
        async with self._listing_lock:
            if self._listing is None:
                self._listing = await self._store.list_image_layers(())
        if twin := find_twin(self._listing, reference):
            return await self._store.inspect_image(replace(lookup, image_id=twin.image_id))
        return ImageInfo()


def find_twin(images: Sequence[LocalLayers], reference: str) -> LocalLayers | None:
    """Return the image that a name of dray means, whichever names it has now."""
    for image in images:
        is_origin = is_named_after(reference, image.image_id, image.content_digest)
        if is_origin or has_same_content(image.reference, reference):
            return image
    return None
