"""Handles the RPCs that use snapshots of replicated volumes: forks, and reverts with data."""

from __future__ import annotations

import copy
from dataclasses import replace
from typing import Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import DrayError, FailedPrecondition, PermissionDenied
from dray.model import StoreRevision
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import Right, may_change
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.rpc import Emit, Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.volumes import releases
from dray.scheduler.features.volumes.core.backups.volumes import find_policy_volume
from dray.scheduler.features.volumes.core.forks import check_fork
from dray.scheduler.features.volumes.core.operations import Kind
from dray.scheduler.features.volumes.core.releases import draft_data_revert, list_project_groups
from dray.scheduler.features.volumes.handlers.backups import find_permitted_volume
from dray.scheduler.features.volumes.handlers.calls import (
    VolumeHandlers,
    draft_operation,
)
from dray.scheduler.features.volumes.handlers.inventory import InventoryHandlers
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.views import (
    ForkVolumeResponse,
    ResponseHeader,
    RevertProjectDataResponse,
    SnapshotProjectResponse,
)

SNAPSHOT_CALL_TIMEOUT_S: Final = releases.SNAPSHOT_TIMEOUT_S + releases.FOLLOW_UP_TIMEOUT_S + 1.0


class SnapshotHandlers(VolumeHandlers):
    """One scheduler's API for the snapshots of replicated volumes."""

    async def request_snapshot(
        self, request: cluster_pb2.SnapshotProjectRequest
    ) -> SnapshotProjectResponse:
        """Have the leader take a snapshot for an authorized apply; a failure is returned."""
        try:
            if self._calls.environment.remote_leader() is None:
                return await releases.snapshot_project(self._calls.leader.term, request.project)
            message = await self._app.peers.call_leader(
                "SnapshotProject", request, SNAPSHOT_CALL_TIMEOUT_S
            )
            return from_proto(message, SnapshotProjectResponse)
        except DrayError as error:
            return SnapshotProjectResponse(problem=error.message)

    @Rpc("SnapshotProject", Right.DEPLOY, Routing.LEADER, forward_timeout_s=SNAPSHOT_CALL_TIMEOUT_S)
    async def snapshot(self, request: cluster_pb2.SnapshotProjectRequest) -> HandlerResult:
        """Take a snapshot of a project's replicated volumes."""
        project, term = check_project_name(request.project), self._calls.leader.term
        return HandlerResult(await releases.snapshot_project(term, project), self._states.current())

    @Rpc("RevertProjectData", Right.DEPLOY, Routing.LEADER)
    async def revert(self, request: cluster_pb2.RevertProjectDataRequest, emit: Emit) -> None:
        """Store the revert of a project's services and data, and wait until that is in place."""
        calls, project = self._calls, check_project_name(request.project)
        reply = await calls.find_earlier_reply(request) or await self._store_revert(request)
        emit(reply)
        if request.write.dry_run:
            return
        await calls.environment.mirror.wait_revision(StoreRevision(reply.revision))
        snapshot, prefix = calls.environment.mirror.snapshot, request_id_of(request.write)
        kept: dict[str, None] = {}
        for name in reply.volumes:
            key = find_policy_volume(snapshot, project, name.partition("/")[2]).key
            record = pin.operation if (pin := snapshot.volume_pins.get(key)) else None
            is_own = record is not None and record.operation_id.startswith(prefix)
            ended = await calls.watch(key, record.operation_id if record and is_own else prefix)
            kept.update(dict.fromkeys(ended.kept_volumes))
        emit(replace(reply, kept_volumes=tuple(kept), is_finished=True))

    async def _store_revert(
        self, request: cluster_pb2.RevertProjectDataRequest
    ) -> RevertProjectDataResponse:
        term, project = self._calls.leader.term, request.project
        snapshot = term.view().snapshot
        groups = list_project_groups(term.list_groups(snapshot), project)
        ownership = NameOwnership(snapshot, project, parse_user_name(request.header.caller))
        for volume in (volume for group in groups for volume in group.volumes):
            ownership.check_volume_write(volume.pin.volume)
        reports = await releases.inspect_groups(term, groups)

        view, commit = term.view(), self._app.get(InventoryHandlers).commit_with_existing_data

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            current, number = replace(view, snapshot=snapshot), request.to_release or None
            made = draft_data_revert(current, project, reports, call, number)
            if request.snapshot_id not in ("", made.reply.snapshot_id):
                raise FailedPrecondition(
                    f"project {project} was deployed again meanwhile",
                    hint="nothing was changed; run the command again",
                )
            return made

        preview = copy.deepcopy(request)
        preview.write.dry_run = True
        result = await commit(preview, draft, is_large=True)
        await releases.require_built_images(term, project, result.reply.services)
        if not request.write.dry_run:
            view = term.view()
            result = await commit(request, draft, is_large=True)
        reply: RevertProjectDataResponse = result.reply
        return replace(reply, header=ResponseHeader(warnings=result.warnings))

    @Rpc("ForkVolume", Right.DEPLOY, Routing.LEADER)
    async def fork(self, request: cluster_pb2.ForkVolumeRequest, emit: Emit) -> None:
        """Make a volume a copy of a replicated one."""
        calls, warnings = self._calls, list[str]()

        def draft(view: ReplicationView, call: WriteContext) -> Draft:
            snapshot, user, project = view.snapshot, call.user, request.source_project
            if user and (
                user not in snapshot.users or not may_change(snapshot.users[user], project)
            ):
                raise PermissionDenied(f"{user} may not read the volumes of {project[:100]}")
            source = find_permitted_volume(snapshot, user, project, request.source_volume)
            target = find_permitted_volume(snapshot, user, request.project, request.volume)
            is_tenant = find_tenant(snapshot, user) is not None
            node_id, warnings[:] = check_fork(view, source, target, is_tenant=is_tenant)
            reply = ForkVolumeResponse(
                node=view.name_of(node_id),
                previous_node=pinned_node_name(snapshot, target.pin) if target.pin else "",
            )
            intent = VolumeOperation(
                kind=Kind.FORK, node_id=node_id, label=target.label, source=source.display_name
            )
            return draft_operation(snapshot, [target.key], intent, reply, call)

        reply = await calls.find_earlier_reply(request) or await calls.store(request, draft)
        if request.write.dry_run:
            emit(replace(reply, header=ResponseHeader(warnings=tuple(warnings))))
            return
        volume = find_policy_volume(
            calls.environment.mirror.snapshot, request.project, request.volume
        )
        ended = await calls.watch(volume.key, request_id_of(request.write))
        emit(replace(reply, kept_volumes=ended.kept_volumes))
