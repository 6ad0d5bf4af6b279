"""Moves a tag of the node to an image that was pulled by its digest."""

from __future__ import annotations

from dray.images import reference_for_copied_image
from dray.node.runtime.project_images import ImageStore
from dray.views import ImageLookup


async def move_tag(store: ImageStore, reference: str, image_id: str) -> None:
    """Give an image the tag of `name:tag@digest`.

    The image that loses the tag gets another name, because a release may still run it: a prune
    would take it, and containerd's store drops it at once.
    """
    tag = reference.partition("@")[0]
    old = await store.inspect_image(ImageLookup(tag))
    if old.image_id == image_id:
        return
    for digest in old.digests:
        await store.tag_image(old.image_id, reference_for_copied_image(f"{tag}@{digest}"))
    await store.tag_image(image_id, tag)
