"""Handles the RPCs of the protection defaults. The loops of the volumes act on them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.protection.core.changes import apply_change, draft_change, get_revision
from dray.scheduler.features.protection.core.coverage import describe_change
from dray.scheduler.features.volumes.core.inventory.unchecked_nodes import NAMES_MAX
from dray.scheduler.features.volumes.handlers.inventory import NODES_MAX, InventoryHandlers
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import BackupStatus
from dray.views import DataProtection, DataQuery, GetProtectionResponse, ProtectionChange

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
        if state.leader_state and (files := await self._find_files(snapshot, data)):
            statuses = {**snapshot.backup_statuses, **files}
            view = replace(view, snapshot=replace(snapshot, backup_statuses=statuses))
            after = replace(after, backup_statuses=statuses)
            data = await asyncio.to_thread(describe_change, view, after, set(request.projects))
        response = GetProtectionResponse(
            defaults=after.protection.defaults if after.protection else (),
            data=_truncate(data),
            omitted=max(0, len(data) - DATA_MAX),
            revision=get_revision(snapshot),
            unprotected_count=sum(bool(item.unaccepted_gaps) for item in data),
        )
        return HandlerResult(response, state)

    async def _find_files(
        self, snapshot: Snapshot, data: Sequence[DataProtection]
    ) -> dict[VolumeKey, BackupStatus]:
        """Ask the nodes which host paths are single files, as their first backups would find."""
        known = {node.name for node in snapshot.nodes.values()}
        statuses = snapshot.backup_statuses.items()
        saved = {key for key, status in statuses if status.backups.succeeded_unix_s}
        nodes = {
            key: item.node
            for item in data
            if item.backup_target and item.name.startswith("/") and item.node in known
            if (key := VolumeKey(item.project, item.name)) not in saved
        }
        query = DataQuery(tuple(sorted({key.volume for key in nodes}))[:NAMES_MAX])
        asked = sorted(set(nodes.values()))[:NODES_MAX]
        found = await self._app.get(InventoryHandlers).ask_nodes(asked, query)
        files = {(one.node, entry.name) for one in found for entry in one.entries if entry.is_file}
        return {
            key: BackupStatus(key.project, key.volume, "", is_file=True)
            for key, node in nodes.items()
            if (node, key.volume) in files
        }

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
