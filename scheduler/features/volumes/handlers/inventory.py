"""Asks the nodes for existing data, before a write lets a service start without it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, node_pb2
from dray.cluster.relay_messages import OpenRelay
from dray.convert import from_proto, to_proto
from dray.errors import DrayError, InvalidRequest
from dray.names import NodeId
from dray.scheduler.access.core.permissions import Right, may_change
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.core.draft import Draft, WriteContext, add_pins
from dray.scheduler.commands.core.rules.writers import check_database_servers
from dray.scheduler.commands.writer import DraftMaker
from dray.scheduler.features.volumes.core.inventory.adoption import decide_adoption
from dray.scheduler.features.volumes.core.inventory.relocations import list_relocation_warnings
from dray.scheduler.features.volumes.core.inventory.search import DataSearch, plan_search
from dray.scheduler.features.volumes.core.inventory.unchecked_nodes import (
    NAMES_MAX,
    TOO_MANY_NAMES,
)
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import TXN_KEYS_MAX, Put
from dray.views import (
    DataInventory,
    DataQuery,
    InspectDataResponse,
    User,
)

SEARCH_TIMEOUT_S: Final = 3.0  # for all nodes; one without a stream takes no time
NODES_MAX: Final = 200
_CONCURRENT_NODES_MAX: Final = 64  # of all searches; other calls need relays too
_CALL_TIMEOUT_S: Final = SEARCH_TIMEOUT_S + 1.0
_WARNINGS_MAX: Final = 20


class _SearchNeededError(Exception):
    """Interrupts a draft that depends on the nodes' inventories."""

    def __init__(self, search: DataSearch) -> None:
        self.search = search


class InventoryHandlers(Handlers):
    """One scheduler's access to the inventories of the nodes."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._semaphore = asyncio.Semaphore(_CONCURRENT_NODES_MAX)

    async def commit_with_existing_data(
        self,
        request: Any,
        draft_of: DraftMaker,
        *,
        intent: WriteIntent | None = None,
        is_large: bool = False,
    ) -> HandlerResult:
        """Like `Writer.commit_or_dry_run`, with pins for the data that nodes have already."""
        inventories: Sequence[DataInventory] | None = None
        warnings: list[str] = []

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            made = draft_of(snapshot, call)
            warnings[:] = list_relocation_warnings(snapshot, made.snapshot_after, made.project)
            if (search := plan_search(snapshot, made.snapshot_after, made.project)) is None:
                return made
            if inventories is None:
                raise _SearchNeededError(search)
            adoption = decide_adoption(made.snapshot_after, search, inventories, call.now_unix_s)
            if adoption.obstacles and not request.write.dry_run:
                raise adoption.obstacles[0]
            warnings.extend(
                f"this would be refused: {error.message}" for error in adoption.obstacles
            )
            warnings.extend(adoption.warnings)
            return _add_found_pins(snapshot, made, list(adoption.pins.values()))

        commit = self._writer.commit_or_dry_run
        try:
            result = await commit(request, draft, intent=intent, is_large=is_large)
        except _SearchNeededError as needed:
            inventories = await self._search(request, needed.search)
            is_large |= len(self._environment.mirror.snapshot.nodes) > NODES_MAX
            result = await commit(request, draft, intent=intent, is_large=is_large)
        return result.with_warnings(list(dict.fromkeys(warnings))[:_WARNINGS_MAX])

    @Rpc("InspectData", Right.OPERATE, Routing.LEADER, forward_timeout_s=_CALL_TIMEOUT_S)
    async def inspect_data(self, request: cluster_pb2.InspectDataRequest) -> HandlerResult:
        """Report what some volumes and host paths contain on some nodes."""
        query = from_proto(request.query, DataQuery, name="query")
        if len(request.nodes) > NODES_MAX or len(query.names) > NAMES_MAX:
            raise InvalidRequest(f"the limits are {NODES_MAX} nodes and {NAMES_MAX} names")
        inventories = await self.ask_nodes(request.nodes, query)
        return HandlerResult(InspectDataResponse(inventories=inventories), self._states.current())

    async def has_copy(self, node: str, name: str) -> bool:
        """Return whether a node has files in a volume or a directory; only the leader can ask."""
        [inventory] = await self.ask_nodes([node], DataQuery((name,)))
        return any(entry.name == name and entry.has_content for entry in inventory.entries)

    async def _search(self, request: Any, search: DataSearch) -> Sequence[DataInventory]:
        """Return the inventories that a write's user may learn of; a failure is their problem."""
        snapshot, query = self._environment.mirror.snapshot, search.build_query()
        nodes = [snapshot.nodes[node].name for node in search.sort_nodes(snapshot)[:NODES_MAX]]
        if tenant := find_tenant(snapshot, parse_user_name(request.header.caller)):
            query = DataQuery(tuple(name for name in query.names if not name.startswith("/")))
        excess = TOO_MANY_NAMES if len(query.names) > NAMES_MAX else ""
        query = replace(query, names=query.names[:NAMES_MAX])
        try:
            if self._environment.is_leader:
                inventories = await self.ask_nodes(nodes, query)
            else:
                call = cluster_pb2.InspectDataRequest(
                    header=request.header, query=to_proto(query, node_pb2.DataQuery), nodes=nodes
                )
                message = await self._app.peers.call_leader("InspectData", call, _CALL_TIMEOUT_S)
                inventories = from_proto(message, InspectDataResponse).inventories
        except DrayError as error:
            return [DataInventory(node=node, problem=error.message) for node in nodes]
        if tenant is not None:
            return [_restrict_to_tenant(inventory, tenant) for inventory in inventories]
        return [replace(item, problem=item.problem or excess) for item in inventories]

    async def ask_nodes(self, nodes: Sequence[str], query: DataQuery) -> tuple[DataInventory, ...]:
        """Return the inventories of some nodes; only the leader can ask."""
        state = self._states.current()
        observed = state.leader_state.observed.nodes if state.leader_state else {}

        async def ask(node_id: NodeId, name: str) -> DataInventory:
            inventory = DataInventory(problem="no response")
            # Reported as the inventory's problem.
            with contextlib.suppress(DrayError, TimeoutError):
                async with asyncio.timeout(SEARCH_TIMEOUT_S), self._semaphore:
                    inventory = await self._ask_node(node_id, query) or inventory
            node = observed.get(node_id)
            return replace(inventory, node=name, info=node.info if node else None)

        records = [find_node(state.snapshot, node) for node in nodes]
        return tuple(await asyncio.gather(*(ask(r.node_id, r.name) for r in records)))

    async def _ask_node(self, node_id: NodeId, query: DataQuery) -> DataInventory | None:
        async with self._environment.relays.open(node_id, OpenRelay(inspect_data=query)) as relay:
            responses = [message async for message in relay.output()]
        return next((item for item in responses if isinstance(item, DataInventory)), None)


def _restrict_to_tenant(inventory: DataInventory, tenant: User) -> DataInventory:
    entries = tuple(
        replace(entry, writers=())
        for entry in inventory.entries
        if entry.project and may_change(tenant, entry.project)
    )
    return replace(inventory, entries=entries, problem="no response" if inventory.problem else "")


def _add_found_pins(snapshot: Snapshot, draft: Draft, pins: Sequence[VolumePin]) -> Draft:
    """Return a write with pins; they are stored before it if its transaction is too small.

    Raises:
        FailedPrecondition: Another project runs a database server on that data.
    """
    if not pins:
        return draft
    pinned = add_pins(snapshot, draft, pins)
    check_database_servers(snapshot, pinned.snapshot_after, draft.project)
    if max(len(pinned.operations), len(pinned.compares)) < TXN_KEYS_MAX // 2:
        return pinned
    puts = (put for put in pinned.operations[len(draft.operations) :] if isinstance(put, Put))
    return replace(
        draft,
        prerequisite_puts=(*draft.prerequisite_puts, *puts),
        snapshot_after=pinned.snapshot_after,
    )
