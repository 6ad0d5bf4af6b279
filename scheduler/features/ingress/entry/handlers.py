"""Handles the RPC that changes how visitors are sent to the entry nodes."""

from __future__ import annotations

from typing import Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.ingress.entry.address_check import check_new_addresses
from dray.scheduler.features.ingress.entry.core.floating import update_addresses
from dray.scheduler.features.ingress.entry.core.settings import EntryChange, update_settings
from dray.scheduler.state.environment import HandlerResult
from dray.views import FloatingAddress

ADDRESS_CHECK_TIMEOUT_S: Final = 60.0


class EntryHandlers(Handlers):
    """The RPCs of entry nodes."""

    @Rpc("UpdateEntry", Right.ADMINISTER, Routing.LEADER, forward_timeout_s=ADDRESS_CHECK_TIMEOUT_S)
    async def update_entry(self, request: cluster_pb2.UpdateEntryRequest) -> HandlerResult:
        """Store the settings; the leader's entry loop sends them to the nodes."""
        change = EntryChange(
            request.health_port if request.HasField("health_port") else None,
            tuple(from_proto(item, FloatingAddress) for item in request.added_addresses),
            tuple(request.removed_addresses),
        )
        if change.added_addresses:
            state = self._states.current()
            addresses = update_addresses(
                state.snapshot, change.added_addresses, change.removed_addresses
            )
            await check_new_addresses(self._environment, state, addresses)
        return await self._writer.commit_or_dry_run(
            request, lambda snapshot, call: update_settings(snapshot, change, call)
        )
