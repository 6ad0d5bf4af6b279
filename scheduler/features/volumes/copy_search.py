"""Asks each node once per term for the databases that run elsewhere, as soon as it responds."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final

from dray.clock import sleep_in_step
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.volumes.core.inventory.unused_copies import (
    list_database_pins,
    record_unused_copies,
)
from dray.scheduler.features.volumes.handlers.inventory import InventoryHandlers
from dray.scheduler.features.volumes.term import PinChange, Term
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import DataInventory, DataQuery

POLL_INTERVAL_S: Final = 10.0
RETRY_INTERVAL_S: Final = 60.0  # for a node that has a copy, or has not responded
_NODES_PER_POLL_MAX: Final = 20
_PINS_PER_QUERY_MAX: Final = 50  # they fit into one transaction


class CopySearch:
    """Records the unused copies of databases in their pins."""

    def __init__(self, term: Term, inventory: InventoryHandlers) -> None:
        self._term = term
        self._inventory = inventory
        self._inputs: tuple[object, object] = (None, None)
        self._keys: frozenset[VolumeKey] = frozenset()
        self._settled: dict[NodeId, frozenset[VolumeKey]] = {}  # need no further query
        self._due_at_s: dict[NodeId, float] = {}

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await sleep_in_step(self._term.clock, POLL_INTERVAL_S)
            with contextlib.suppress(DrayError):  # the mirror resyncs, or the term ends
                await self.poll()

    async def poll(self) -> None:
        """Ask some of the nodes that are due."""
        view, now_s = self._term.view(), self._term.clock.monotonic_s()
        snapshot = view.snapshot
        if self._inputs[0] is not snapshot.volume_pins or self._inputs[1] is not snapshot.services:
            self._inputs = (snapshot.volume_pins, snapshot.services)
            if (keys := frozenset(list_database_pins(snapshot))) != self._keys:
                self._keys = keys
        for node_id in self._due_at_s.keys() - snapshot.nodes.keys():
            del self._due_at_s[node_id]
            self._settled.pop(node_id, None)
        due = (
            node_id
            for node_id in sorted(snapshot.nodes, key=lambda node: self._due_at_s.get(node, 0.0))
            if self._settled.get(node_id) is not self._keys
            and self._due_at_s.get(node_id, now_s) <= now_s
            and view.is_connected(node_id)
        )
        for node_id in islice(due, _NODES_PER_POLL_MAX):
            self._due_at_s[node_id] = now_s + RETRY_INTERVAL_S
            if await self._search_node(view, node_id):
                self._due_at_s[node_id] = now_s

    async def _search_node(self, view: ReplicationView, node_id: NodeId) -> bool:
        """Return whether the node has responded, and has no unused copy."""
        pins, open_keys = view.snapshot.volume_pins, set[VolumeKey]()
        new = self._keys.difference(self._settled.get(node_id, ()))
        keys = sorted(key for key in new if pins[key].node_id != node_id)
        for first in range(0, len(keys), _PINS_PER_QUERY_MAX):
            batch = keys[first : first + _PINS_PER_QUERY_MAX]
            query = DataQuery(tuple(key.volume for key in batch))
            [inventory] = await self._inventory.ask_nodes([view.name_of(node_id)], query)
            await self._term.commit_pins(partial(_build_change, batch, node_id, inventory))
            if inventory.problem:
                open_keys.update(keys[first:])
                break
            stored = self._term.view().snapshot.volume_pins
            open_keys.update(
                key
                for key in batch
                if key in stored and node_id in stored[key].unused_copy_node_ids
            )
        self._settled[node_id] = self._keys - open_keys if open_keys else self._keys
        return not open_keys


def _build_change(
    keys: Sequence[VolumeKey], node_id: NodeId, inventory: DataInventory, view: ReplicationView
) -> PinChange:
    return list(record_unused_copies(view.snapshot, keys, node_id, inventory)), ()
