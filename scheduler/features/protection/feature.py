"""Handles the RPCs of the protection defaults. The loops of the volumes act on them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.protection.core.changes import apply_change, draft_change, get_revision
from dray.scheduler.features.protection.core.coverage import describe_change
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.environment import HandlerResult
from dray.views import DataProtection, GetProtectionResponse, ProtectionChange

DATA_MAX: Final = 5_000  # of a response


class ProtectionHandlers(Handlers):
    """One scheduler's handlers of the protection RPCs."""

    @Rpc("GetProtection", Right.INSPECT, Routing.PREFER_LEADER)
    async def _get(self, request: cluster_pb2.GetProtectionRequest) -> HandlerResult:
        state = self._states.current()
        snapshot = after = state.snapshot
        if request.HasField("change"):
            change = from_proto(request.change, ProtectionChange, name="change")
            after = apply_change(snapshot, change)
        observed = state.leader_state.observed if state.leader_state else ObservedState()
        view = ReplicationView(snapshot, observed, self._environment.clock.unix_s())
        data = await asyncio.to_thread(describe_change, view, after, set(request.projects))
        response = GetProtectionResponse(
            defaults=after.protection.defaults if after.protection else (),
            data=_truncate(data),
            omitted=max(0, len(data) - DATA_MAX),
            revision=get_revision(snapshot),
            unprotected_count=sum(bool(item.unaccepted_gaps) for item in data),
        )
        return HandlerResult(response, state)

    @Rpc("UpdateProtection", Right.ADMINISTER)
    async def _update(self, request: cluster_pb2.UpdateProtectionRequest) -> HandlerResult:
        change = from_proto(request.change, ProtectionChange, name="change")
        return await self._writer.commit_or_dry_run(
            request, lambda snapshot, call: draft_change(snapshot, change, call)
        )


def _truncate(data: Sequence[DataProtection]) -> tuple[DataProtection, ...]:
    kept = sorted(data, key=lambda item: not (item.is_changed or item.unaccepted_gaps))[:DATA_MAX]
    return tuple(sorted(kept, key=lambda item: (item.project, item.volume)))


PROTECTION: Final = Feature(handlers=(ProtectionHandlers,))
