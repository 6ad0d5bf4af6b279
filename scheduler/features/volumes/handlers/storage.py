"""Handles the RPCs that list and remove what a node's engine stores."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from typing import Any

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.cluster.relay_messages import OpenRelay
from dray.convert import from_proto, to_proto
from dray.scheduler.access.core.node_logins import NAME_PREFIX, limit_removal
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.relayed import RelayHandlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.volumes.core.mounts import (
    list_host_directories,
    list_recorded_volumes,
    with_mounting_services,
    with_running_operation,
)
from dray.scheduler.features.volumes.core.operations import check_editable
from dray.scheduler.planning.reconcile.data.copies import (
    pin_after_copy_removed,
    with_copy_generation,
)
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Committed, Compare, CompareField, Delete, Put, Txn
from dray.views import (
    ListStorageResponse,
    RemoveStorageResponse,
    ResponseHeader,
    StorageAnswer,
    StorageQuery,
    StorageRemoval,
    StorageRemoved,
)


class StorageHandlers(RelayHandlers):
    """The RPCs of a node's volumes and images."""

    @Rpc("ListStorage", Right.READ, Routing.LEADER)
    async def list_storage(self, request: Any) -> AsyncIterator[Any]:
        """Stream what a node's engine stores."""
        relay_request = OpenRelay(storage=from_proto(request.query, StorageQuery, name="query"))
        listings = (
            self._read_recorded_storage(request.node)
            if request.from_records
            else self._query_node(request.node, relay_request, StorageAnswer)
        )
        is_first = True
        async for header, listing in listings:
            state = self._states.current()
            snapshot, node_id = state.snapshot, find_node(state.snapshot, request.node).node_id
            node = state.leader_state.observed.nodes.get(node_id) if state.leader_state else None
            lost = node.unreadable_volumes if node else ()
            listed = (dataclasses.replace(v, is_unreadable=v.name in lost) for v in listing.volumes)
            volumes = tuple(
                with_running_operation(
                    snapshot, node_id, with_copy_generation(snapshot, node_id, volume)
                )
                for volume in listed
            )
            storage = dataclasses.replace(
                listing,
                volumes=with_mounting_services(snapshot, volumes, node_id),
                directories=list_host_directories(snapshot, node_id) if is_first else (),
            )
            is_first = False
            yield to_proto(ListStorageResponse(header, storage), cluster_pb2.ListStorageResponse)

    async def _read_recorded_storage(
        self, node: str
    ) -> AsyncIterator[tuple[ResponseHeader | None, StorageAnswer]]:
        snapshot = self._states.current().snapshot
        volumes = list_recorded_volumes(snapshot, find_node(snapshot, node).node_id)
        yield self._build_header(), StorageAnswer(volumes=volumes)

    @Rpc("RemoveStorage", Right.OPERATE, Routing.LEADER, Rule.NODE_LOGIN)
    async def remove_storage(self, request: Any) -> AsyncIterator[Any]:
        """Have a node remove images and volumes, and stream what became of each."""
        removal = from_proto(request.removal, StorageRemoval, name="removal")
        removal = await self._limit_to_caller(request, removal)
        relay_request = OpenRelay(remove_storage=removal)
        snapshot = self._states.current().snapshot
        for pin in snapshot.volume_pins.values():
            if pin.volume in removal.volumes:
                check_editable(snapshot, pin)
        for name in removal.volumes:  # first, since a large removal may outlast the client
            await self._update_pins_for_removal(request.node, name, is_gone=False)
        async for header, done in self._query_node(request.node, relay_request, StorageRemoved):
            if done.name in removal.volumes and not done.problem:
                await self._update_pins_for_removal(request.node, done.name, is_gone=True)
            yield to_proto(RemoveStorageResponse(header, done), cluster_pb2.RemoveStorageResponse)

    async def _limit_to_caller(self, request: Any, removal: StorageRemoval) -> StorageRemoval:
        """Return what the caller may remove: a node's login, only what is its projects'."""
        snapshot, name = self._states.current().snapshot, parse_user_name(request.header.caller)
        if not name.startswith(NAME_PREFIX):
            return removal
        query = OpenRelay(storage=StorageQuery())
        listings = self._query_node(request.node, query, StorageAnswer)
        volumes = [volume async for _, listing in listings for volume in listing.volumes]
        return limit_removal(snapshot, name, removal, volumes)

    async def _update_pins_for_removal(self, node: str, name: str, *, is_gone: bool) -> None:
        """Update the pins of a volume that a user removes, so that its service can start afresh.

        Before the removal it may start empty on the same node; after it, on any node. The pin is
        read from the store, not the mirror: a volume that has just moved has its data elsewhere,
        and an empty one would replace it. The planner writes pins too, so a conflict is retried.
        """
        state, store = self._states.current(), self._environment.store
        snapshot, nodes = (
            state.snapshot,
            state.leader_state.observed.nodes if state.leader_state else {},
        )
        node_id = find_node(snapshot, node).node_id
        for key in [candidate for candidate in snapshot.volume_pins if candidate.volume == name]:
            stored = volume_key(key.project, key.volume)
            while (item := (await store.get(stored)).item) is not None:
                pin = decode_as(item, VolumePin)
                after: VolumePin | None = pin
                if is_gone:
                    after = pin_after_copy_removed(snapshot, nodes, pin, node_id)
                elif pin.node_id == node_id:
                    after = dataclasses.replace(pin, is_made=False)
                if after == pin:
                    break
                unchanged = Compare(stored, CompareField.MOD_REVISION, item.mod_revision)
                change = Delete(stored) if after is None else Put(stored, encode(after))
                txn = Txn((unchanged,), (change,), is_safe_to_retry=True)
                if isinstance(await store.commit(txn), Committed):
                    break
