"""Reads the record of removed nodes, which no snapshot contains."""

from __future__ import annotations

from dray.names import NodeId
from dray.scheduler.store.core.keys import REMOVED_NODES_PREFIX, removed_node_key
from dray.scheduler.store.interface import Store


async def was_node_removed(store: Store, node_id: NodeId) -> bool:
    """Return whether a node's removal is on record."""
    item = (await store.get(removed_node_key(node_id))).item
    return item is not None and item.value == node_id.encode()


async def was_any_node_removed(store: Store) -> bool:
    """Return whether the removal of any node is on record."""
    return bool((await store.list(REMOVED_NODES_PREFIX)).items)
