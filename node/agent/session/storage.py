"""What users do with images and volumes of the node's engine."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Final

from dray.node.runtime.interface import Runtime
from dray.views import StorageAnswer, StorageRemoval, StorageRemoved

__all__ = ["parts_of", "removed"]

ITEMS_MAX: Final = 1_000  # of each kind in one message


def parts_of(found: StorageAnswer) -> Iterator[StorageAnswer]:
    """Yield what an engine stores in parts that fit a message; at least one."""
    cache_bytes = found.build_cache_bytes
    for first in range(0, max(len(found.images), len(found.volumes), 1), ITEMS_MAX):
        part = slice(first, first + ITEMS_MAX)
        yield StorageAnswer(found.images[part], found.volumes[part], cache_bytes)


async def removed(runtime: Runtime, removal: StorageRemoval) -> AsyncIterator[StorageRemoved]:
    """Remove all that is named; yield what became of each."""
    for names, remove in (
        (removal.images, runtime.remove_image),
        (removal.volumes, runtime.remove_volume),
    ):
        for name in names:
            refused = await remove(name)
            yield StorageRemoved(name, refused.message if refused else "")
    if removal.build_cache:
        yield StorageRemoved(freed_bytes=await runtime.remove_build_cache())
