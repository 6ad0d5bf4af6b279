"""Handles the RPCs that back up, list, restore and verify the backups of volumes."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.convert import PAGE_ITEMS_MAX, from_proto
from dray.convert.fields import LIST_ITEMS_MAX
from dray.errors import InvalidRequest, PermissionDenied, Unavailable
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import Right, may_change
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.rpc import Emit, Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.volumes.core import restore_plan
from dray.scheduler.features.volumes.core.backups import catalog
from dray.scheduler.features.volumes.core.backups.status import (
    describe_protected_volumes,
    describe_unprotected_data,
    describe_unscheduled_volumes,
)
from dray.scheduler.features.volumes.core.backups.targets import find_target
from dray.scheduler.features.volumes.core.backups.volumes import (
    PolicyVolume,
    find_policy_volume,
    list_saved_together,
    refuse_if_per_replica,
    require_pin,
)
from dray.scheduler.features.volumes.core.operations import Kind
from dray.scheduler.features.volumes.core.recovery import lost_volume_warnings
from dray.scheduler.features.volumes.handlers.calls import (
    VolumeHandlers,
    draft_operation,
)
from dray.scheduler.planning.reconcile.data.copies import is_node_lost, pinned_node_name
from dray.scheduler.planning.reconcile.data.protection import list_backup_policies
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupTargetRecord, VolumeOperation
from dray.views import (
    BackupSelection,
    BackUpVolumeResponse,
    ListBackupsResponse,
    ListProtectedVolumesResponse,
    ResponseHeader,
    RestoreVolumeResponse,
    VerifyBackupResponse,
)

_NAME_CHARS_MAX: Final = 1_024


class VolumeBackupHandlers(VolumeHandlers):
    """One scheduler's API for the backups of volumes."""

    @Rpc("ListProtectedVolumes", Right.READ, Routing.PREFER_LEADER)
    async def list_protected(
        self, request: cluster_pb2.ListProtectedVolumesRequest
    ) -> HandlerResult:
        """List the volumes that have a policy or results, and on request all data without one."""
        state, leader = self._states.current(), self._calls.last_leader
        running = {
            key: progress
            for key, pin in state.snapshot.volume_pins.items()
            if (operation := pin.running_operation) and operation.backup
            if leader and (progress := leader.runner.find_progress(pin))
        }
        volumes = describe_protected_volumes(state.snapshot, request.project, running)
        listed = tuple(islice(volumes, LIST_ITEMS_MAX))
        volumes = describe_unscheduled_volumes(state.snapshot, request.project, running)
        unscheduled = tuple(islice(volumes, LIST_ITEMS_MAX))
        response = ListProtectedVolumesResponse(volumes=listed, unscheduled=unscheduled)
        if request.with_unprotected:
            nodes = state.leader_state.observed.nodes if state.leader_state else {}
            data = describe_unprotected_data(state.snapshot, nodes, request.project)
            unprotected = await asyncio.to_thread(lambda: tuple(islice(data, LIST_ITEMS_MAX)))
            response = replace(response, unprotected=unprotected, lists_unprotected=True)
        return HandlerResult(response, state)

    @Rpc("ListBackups", Right.DEPLOY, Routing.LEADER)
    async def list_backups(self, request: cluster_pb2.ListBackupsRequest, emit: Emit) -> None:
        """List the backups of a volume, of all volumes of a project, or of the cluster's state."""
        snapshot = self._states.current().snapshot
        project = request.project and check_project_name(request.project)
        volume = self._find_volume(request, project, request.volume) if request.volume else None
        policies = [volume.policy] if volume else list_backup_policies(snapshot, project)
        names = [request.target] if request.target else sorted({item.target for item in policies})
        for name in names or [""]:
            target = find_target(snapshot, name)
            preferred = volume.pin.node_id if volume and volume.pin else None
            nodes = self._operations.repositories.rank_nodes(target.spec.url, preferred)
            items = await self._operations.list_project_snapshots(target, project, nodes)
            damaged_ids = frozenset(target.damaged_backup_ids)
            listed = (
                catalog.describe_snapshot(item, target.name, snapshot.cluster, damaged_ids)
                for item in items
            )
            backups = [item for item in listed if volume is None or item.volume == volume.label]
            for first in range(0, len(backups), PAGE_ITEMS_MAX):
                emit(ListBackupsResponse(backups=tuple(backups[first : first + PAGE_ITEMS_MAX])))

    @Rpc("BackUpVolume", Right.DEPLOY, Routing.LEADER)
    async def back_up(self, request: cluster_pb2.BackUpVolumeRequest, emit: Emit) -> None:
        """Back up a volume now."""
        volume = self._find_volume(request, request.project, request.volume)
        selection = BackupSelection(target=self._find_target(volume, request.target).name)
        intent = VolumeOperation(
            kind=Kind.BACKUP,
            label=volume.label,
            backup=selection,
            accepts_size=request.accepts_size,
        )
        keys = list_saved_together(self._states.current().snapshot, volume)
        await self._calls.watch(
            volume.key,
            await self._calls.start(request, keys, intent),
            lambda progress: emit(BackUpVolumeResponse(progress=progress)),
            lambda saved: emit(BackUpVolumeResponse(saved=saved)),
        )

    @Rpc("VerifyBackup", Right.DEPLOY, Routing.LEADER)
    async def verify(self, request: cluster_pb2.VerifyBackupRequest, emit: Emit) -> None:
        """Restore a backup temporarily, and check it."""
        volume = self._find_volume(request, request.project, request.volume)
        selection = from_proto(request.selection, BackupSelection, name="selection")
        selection = replace(selection, target=self._find_target(volume, selection.target).name)
        require_pin(volume)
        intent = VolumeOperation(kind=Kind.VERIFY, label=volume.label, backup=selection)
        operation_id = await self._calls.start(request, [volume.key], intent)
        report = self._calls.leader.runner.report_of(operation_id)
        await self._calls.watch(
            volume.key, operation_id, lambda progress: emit(VerifyBackupResponse(progress=progress))
        )
        if report.verified is None:
            raise Unavailable("another leader has verified the backup", hint="see `dray volume ls`")
        emit(VerifyBackupResponse(backup=report.verified[0], summary=report.verified[1]))

    @Rpc("RestoreVolume", Right.DEPLOY, Routing.LEADER)
    async def restore(self, request: cluster_pb2.RestoreVolumeRequest, emit: Emit) -> None:
        """Restore a volume on a node, and make that copy the current one."""
        calls, volume = self._calls, self._find_volume(request, request.project, request.volume)
        emit(await calls.find_earlier_reply(request) or await self._store_restore(request, volume))
        if request.write.dry_run:
            return
        await calls.watch(
            volume.key,
            request_id_of(request.write),
            lambda progress: emit(RestoreVolumeResponse(progress=progress)),
            lambda saved: emit(RestoreVolumeResponse(saved=saved)),
        )
        view = calls.leader.term.view()
        warnings = tuple(lost_volume_warnings(view.snapshot, view.observed.nodes, request.project))
        emit(RestoreVolumeResponse(ResponseHeader(warnings=warnings)))

    async def _store_restore(
        self, request: cluster_pb2.RestoreVolumeRequest, volume: PolicyVolume
    ) -> RestoreVolumeResponse:
        """Choose the node and the backup, and store the operation; return its plan."""
        snapshot, user = self._states.current().snapshot, parse_user_name(request.header.caller)
        source_project = request.source_project or request.project
        if user and (
            user not in snapshot.users or not may_change(snapshot.users[user], source_project)
        ):
            raise PermissionDenied(f"{user} may not read the backups of {source_project[:100]}")
        source = self._find_volume(request, source_project, request.source_volume or request.volume)
        is_tenant = find_tenant(snapshot, user) is not None
        restore_plan.describe_destination(snapshot, volume, may_be_undeclared=not is_tenant)
        nodes = self._operations.repositories.observe_nodes()
        rules = self._environment.placement_rules
        node = restore_plan.choose_restore_node(snapshot, nodes, volume, request.node, rules)
        restore_plan.refuse_if_in_use(snapshot, nodes, volume.key)
        selection = from_proto(request.selection, BackupSelection, name="selection")
        target = self._find_target(source, selection.target)
        snapshots = await self._operations.list_project_snapshots(target, source_project, [node])
        damaged_ids = frozenset(target.damaged_backup_ids)
        chosen = catalog.select_backup(snapshots, source, selection, snapshot.cluster, damaged_ids)
        intent = VolumeOperation(
            kind=Kind.RESTORE,
            node_id=node.node_id,
            label=volume.label,
            source=source.display_name,
            backup=BackupSelection(chosen.snapshot_id, chosen.unix_s, target.name),
            discards_old_data=request.discards_old_data,
        )
        pin = volume.pin
        plan = RestoreVolumeResponse(
            backup=catalog.describe_snapshot(chosen, target.name, snapshot.cluster, damaged_ids),
            node=node.name,
            previous_node=pinned_node_name(snapshot, pin) if pin else "",
            is_previous_node_lost=pin is not None and is_node_lost(snapshot, nodes, pin.node_id),
        )

        def draft(view: ReplicationView, call: WriteContext) -> Draft:
            made = draft_operation(view.snapshot, [volume.key], intent, plan, call)
            restore_plan.refuse_if_in_use(view.snapshot, view.observed.nodes, volume.key)
            return made

        reply: RestoreVolumeResponse = await self._calls.store(request, draft)
        return reply

    def _find_volume(self, request: Any, project: str, name: str) -> PolicyVolume:
        user = parse_user_name(request.header.caller)
        return find_permitted_volume(self._states.current().snapshot, user, project, name)

    def _find_target(self, volume: PolicyVolume, name: str) -> BackupTargetRecord:
        snapshot, name = self._states.current().snapshot, name or volume.policy.target
        if not name and len(snapshot.backup_targets) > 1:
            raise InvalidRequest(
                f"{volume.display_name} has no backup policy, and there are several backup targets",
                hint="check its name in `dray volume ls`, or name one of: "
                + ", ".join(sorted(snapshot.backup_targets)),
            )
        return find_target(snapshot, name)


def find_permitted_volume(snapshot: Snapshot, user: str, project: str, name: str) -> PolicyVolume:
    """Return a volume that a user may read and write.

    Raises:
        DrayError: It is another project's, or more than a tenant may use.
    """
    if not 0 < len(name) <= _NAME_CHARS_MAX or not name.isprintable():
        raise InvalidRequest("the volume needs a valid name", context={"field": "volume"})
    volume = find_policy_volume(snapshot, check_project_name(project), name)
    is_path = volume.key.volume.startswith("/")
    if find_tenant(snapshot, user) is not None:
        if is_path or volume.bound_path:
            raise PermissionDenied("a tenant cannot back up or restore a node's directory")
        if volume.is_external:
            raise PermissionDenied("a tenant cannot back up or restore an external volume")
    if not is_path:
        NameOwnership(snapshot, project, user).check_volume_write(volume.key.volume)
    refuse_if_per_replica(snapshot, volume)
    return volume
