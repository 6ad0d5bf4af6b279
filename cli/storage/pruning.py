"""Removes images that nothing needs, and what builds keep."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.errors import DrayError, NotFound
from dray.images import copy_reference
from dray.views import StorageRemoval

if TYPE_CHECKING:
    from dray.cli.storage.core import Prune
    from dray.client import Client

__all__ = ["needed_images", "remove_unused"]

AT_ONCE: Final = 16  # services whose revisions are asked for, and nodes that remove


async def needed_images(client: Client) -> frozenset[str]:
    """Return the images of all services and of the revisions that they can go back to."""
    services = (await client.list_services()).services
    turns = asyncio.Semaphore(AT_ONCE)

    async def of(project: str, service: str) -> list[str]:
        async with turns:
            try:
                found = (await client.list_revisions(project, service)).revisions
            except NotFound:  # it was removed meanwhile
                return []
        references = [record.spec.pinned_image.reference for record in found]
        return [*references, *map(copy_reference, references)]

    names = await asyncio.gather(
        *(of(each.record.project, each.record.spec.name) for each in services)
    )
    return frozenset(name for each in names for name in each)


async def remove_unused(client: Client, prunes: Sequence[Prune]) -> list[str]:
    """Remove what was shown; return what stays, and why."""
    turns = asyncio.Semaphore(AT_ONCE)
    problems: list[str] = []

    async def on(prune: Prune) -> None:
        volumes = tuple(volume.name for volume in prune.volumes)
        removal = StorageRemoval(prune.names, volumes=volumes, build_cache=prune.cache_bytes > 0)
        async with turns:
            try:
                done = [each async for each in client.remove_storage(prune.node, removal)]
                stays = [each for each in done if each.problem]
                problems.extend(
                    f"{prune.node}: {each.name} stays: {each.problem}" for each in stays
                )
            except DrayError as error:
                problems.append(f"{prune.node}: {error}")

    async with asyncio.TaskGroup() as group:
        for each in prunes:
            group.create_task(on(each))
    return problems
