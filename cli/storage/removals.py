"""Reports which volumes a project's removal deleted, by comparing the nodes before and after."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from dray.cli.storage.inventory import StorageInventory, fetch_inventory
from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.client import Client

__all__ = ["summarize_volume_removal", "try_fetch_inventory"]

LIST_VOLUMES_TIMEOUT_S: Final = 15.0  # a hung engine must not hold up the removal


async def try_fetch_inventory(client: Client) -> StorageInventory:
    """Return the nodes' storage; a failure does not stop the removal."""
    try:
        async with asyncio.timeout(LIST_VOLUMES_TIMEOUT_S):
            return await fetch_inventory(client)
    except TimeoutError:
        return StorageInventory(
            {}, (f"a node did not list its volumes within {LIST_VOLUMES_TIMEOUT_S:g} s",)
        )
    except DrayError as error:
        return StorageInventory({}, (error.message,))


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
        for volume in storage.volumes:
            if volume.project == project:
                cause = "another project declares it, or the file no longer does"
            elif volume.name in requested:
                cause = "this project did not create it"
            else:
                continue
            kept.add(volume.name)
            notes.append(f"volume {volume.name} is kept on {node}: {cause}")
    notes += (
        f"not all volumes were checked: {line}"
        for line in after.skipped_node_messages or before.skipped_node_messages
    )
    return len(existed - kept), notes
