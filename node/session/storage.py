"""Serves users' requests to list and remove the engine's images, volumes and build cache."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from dray.node.runtime.interface import Runtime
from dray.views import StorageAnswer, StorageRemoval, StorageRemoved

__all__ = ["remove_storage", "split_storage_listing"]

ITEMS_PER_MESSAGE_MAX: Final = 1_000  # of each kind in one message


def split_storage_listing(listing: StorageAnswer) -> Iterator[StorageAnswer]:
    """Split a storage listing into parts that each fit a message; yields at least one."""
    cache_bytes = listing.build_cache_bytes
    for first in range(0, max(len(listing.images), len(listing.volumes), 1), ITEMS_PER_MESSAGE_MAX):
        part = slice(first, first + ITEMS_PER_MESSAGE_MAX)
        yield StorageAnswer(listing.images[part], listing.volumes[part], cache_bytes)


async def remove_storage(
    runtime: Runtime, removal: StorageRemoval, on_volumes_changed: Callable[[], None]
) -> AsyncIterator[StorageRemoved]:
    """Remove the named images and volumes, and yield the result for each."""
    for name in removal.images:
        refused = await runtime.remove_image(name)
        yield StorageRemoved(name, refused.message if refused else "")
    for name in removal.volumes:
        try:
            refused = await runtime.remove_volume(name)
        finally:  # the engine may have removed it despite an error
            on_volumes_changed()
        yield StorageRemoved(name, refused.message if refused else "")
    if removal.build_cache:
        yield StorageRemoved(freed_bytes=await runtime.remove_build_cache())
