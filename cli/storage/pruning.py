"""Removes unused images, build caches and anonymous volumes from nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.errors import DrayError, NotFound
from dray.views import StorageRemoval

if TYPE_CHECKING:
    from dray.cli.storage.core import NodePrunePlan
    from dray.client import Client

__all__ = ["execute_prune_plans", "fetch_needed_images"]

CONCURRENT_REQUESTS_MAX: Final = 16  # services whose revisions are asked for, and nodes that remove


async def fetch_needed_images(client: Client) -> frozenset[str]:
    """Return the images of all services and of the revisions that they can go back to."""
    services = (await client.list_services()).services
    semaphore = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    async def fetch_service_images(project: str, service: str) -> list[str]:
        async with semaphore:
            try:
                revisions = (await client.list_revisions(project, service)).revisions
            except NotFound:  # it was removed meanwhile
                return []
        return [name for record in revisions for name in record.local_image_names]

    names = await asyncio.gather(
        *(
            fetch_service_images(service.record.project, service.record.spec.name)
            for service in services
        )
    )
    return frozenset(name for references in names for name in references)


async def execute_prune_plans(client: Client, prunes: Sequence[NodePrunePlan]) -> list[str]:
    """Remove the planned items; return a message for each that could not be removed."""
    semaphore = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)
    problems: list[str] = []

    async def prune_node(prune: NodePrunePlan) -> None:
        volumes = tuple(volume.name for volume in prune.volumes)
        removal = StorageRemoval(
            prune.image_references, volumes=volumes, build_cache=prune.cache_bytes > 0
        )
        async with semaphore:
            try:
                done = [result async for result in client.remove_storage(prune.node, removal)]
                failed = [result for result in done if result.problem]
                problems.extend(
                    f"{prune.node}: cannot remove {result.name}: {result.problem}"
                    for result in failed
                )
            except DrayError as error:
                problems.append(f"{prune.node}: {error}")

    async with asyncio.TaskGroup() as group:
        for plan in prunes:
            group.create_task(prune_node(plan))
    return problems
