"""Takes an image that a client uploads, or that the leader copies from another node."""

from __future__ import annotations

from collections.abc import AsyncIterator

from dray.errors import NotFound
from dray.image_archive import compute_chain_ids, count_held_layers
from dray.images import HELD_LAYERS_KEY, has_same_content
from dray.node.runtime.project_images import ImageStore
from dray.utils.chunks import prepend_chunk
from dray.views import ImageIdentity, ImageLookup

__all__ = ["receive_image"]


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
