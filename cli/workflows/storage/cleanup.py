"""Prunes unused data from nodes, and reports which volumes the removal of a project deleted."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.workflows.storage.inventory import (
    CONCURRENT_REQUESTS_MAX,
    StorageInventory,
    fetch_inventory,
    fetch_replicated_volumes,
)
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.directories import is_directory_key
from dray.cluster.revisions import list_protected_revisions
from dray.cluster.volume_selection import is_replaced_data
from dray.errors import DrayError, NotFound
from dray.images import is_sent
from dray.views import RolloutState, StorageRemoval
from dray.views.text import join_truncated

if TYPE_CHECKING:
    from dray.cli.core.storage_pruning import NodePrunePlan
    from dray.client import Client
    from dray.views import Service, Task


_NAMES_SHOWN_MAX: Final = 10
LIST_VOLUMES_TIMEOUT_S: Final = 15.0  # a hung engine must not hold up the removal


async def try_fetch_inventory(client: Client, nodes: Collection[str] = ()) -> StorageInventory:
    """Return the storage of nodes (empty: all); a failure does not stop the removal."""
    try:
        async with asyncio.timeout(LIST_VOLUMES_TIMEOUT_S):
            return await fetch_inventory(client, nodes)
    except TimeoutError:
        return StorageInventory(
            {}, (f"a node did not list its volumes within {LIST_VOLUMES_TIMEOUT_S:g} s",)
        )
    except DrayError as error:
        return StorageInventory({}, (error.message,))


async def find_unreachable_holders(
    client: Client, project: str, inventory: StorageInventory
) -> set[str]:
    """Return the nodes that the inventory lacks, if they may have copies of a project's volumes.

    The leader waits for the node with the current copy, but not for replicas and stale copies.
    """
    if not inventory.skipped_node_messages:
        return set()
    volumes = (volume for node in inventory.storage_by_node.values() for volume in node.volumes)
    has_moved = any(volume.project == project and volume.generation > 1 for volume in volumes)
    try:
        if not has_moved and not (await fetch_replicated_volumes(client, project))[0]:
            return set()
        nodes = (await client.list_nodes()).nodes
    except DrayError:  # the removal goes on, and reports that not all volumes were checked
        return set()
    return {node.record.name for node in nodes} - inventory.storage_by_node.keys()


async def note_kept_anonymous_volumes(
    client: Client, warn: Callable[[str], None], tasks: Collection[Task]
) -> None:
    """Name the services of removed tasks that `docker compose up` would give new volumes."""
    if not tasks:
        return
    services = {(task.slot.project, task.slot.service) for task in tasks}
    inventory = await try_fetch_inventory(client, {task.node_name for task in tasks} - {""})
    owners = {
        key.service
        for storage in inventory.storage_by_node.values()
        for volume in storage.volumes
        if (key := parse_anonymous_key(volume.key)) and (volume.project, key.service) in services
    }
    if owners:
        warn(
            "note: the next `dray up` reuses the anonymous volumes of "
            f"{join_truncated(sorted(owners), _NAMES_SHOWN_MAX)} if they were written to; "
            "`dray volume rm` removes one"
        )


def has_kept_data(requested: Collection[str], after: StorageInventory) -> bool:
    """Return whether the next deployment finds a named volume that was to be removed."""
    return any(
        volume.name in requested and not (volume.is_stale or is_directory_key(volume.key))
        for storage in after.storage_by_node.values()
        for volume in storage.volumes
    )


def summarize_volume_removal(
    project: str, requested: Collection[str], before: StorageInventory, after: StorageInventory
) -> tuple[int, list[str]]:
    """Return how many of a project's volumes are gone, and a note on each that is not.

    Args:
        project: The project that was removed with its volumes.
        requested: Docker's names of the volumes that the scheduler set out to remove.
        before: What the nodes stored before.
        after: What they store now. Volumes of a node that is missing in either are not counted.
    """
    notes, kept, existed = [], set(), set()
    for node, storage in after.storage_by_node.items():
        earlier = before.storage_by_node[node].volumes if node in before.storage_by_node else ()
        existed |= {volume.name for volume in earlier if volume.project == project}
        stale = {volume.name for volume in earlier if volume.is_stale}
        for volume in storage.volumes:
            if volume.project == project and is_replaced_data(volume.key):
                cause = (
                    f"it holds replaced data; `dray volume rm {project}/{volume.key}` removes it"
                )
            elif volume.project == project and is_directory_key(volume.key):
                cause = (
                    f"it is a local directory; `dray volume rm {project}/{volume.key}` removes it"
                )
            elif volume.project == project and volume.name in requested and volume.name in stale:
                command = f"dray volume rm {project}/{volume.key} --node {node}"
                cause = f"it is a stale copy; `{command}` removes it"
            elif volume.name in requested:
                cause = "this project did not create its data; `dray volume rm` removes it"
            elif volume.project == project:
                cause = "no selected service uses it, or another project declares it"
            else:
                continue
            kept.add(volume.name)
            notes.append(f"volume {volume.name} is kept on {node}: {cause}")
    notes += (
        f"not all volumes were checked: {line}"
        for line in after.skipped_node_messages or before.skipped_node_messages
    )
    return len(existed - kept), notes


async def fetch_needed_images(client: Client) -> frozenset[str]:
    """Return the images of all services and kept revisions, except their older builds."""
    services = (await client.list_services()).services
    semaphore = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    async def fetch_service_images(service: Service) -> list[str]:
        newest, rollout = service.record, service.rollout
        async with semaphore:
            try:
                kept = (await client.list_revisions(newest.project, newest.spec.name)).revisions
            except NotFound:  # it was removed meanwhile
                return []
        in_use = []
        if rollout is not None and rollout.state is not RolloutState.COMPLETED:
            in_use.append(rollout.from_revision)
        pulled = (record for record in kept if not is_sent(record.spec.pinned_image.reference))
        needed = (*list_protected_revisions(kept, in_use), *pulled)
        return [name for record in needed for name in record.local_image_names]

    names = await asyncio.gather(*map(fetch_service_images, services))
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
