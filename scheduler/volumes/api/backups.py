"""Handles the RPCs that back up, list, restore and verify the backups of volumes."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.convert import PAGE_ITEMS_MAX, from_proto
from dray.convert.fields import LIST_ITEMS_MAX
from dray.errors import InvalidRequest, PermissionDenied
from dray.model import EventKind, EventLevel
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.access.core.policy.enforcement import TenantPolicy, find_tenant
from dray.scheduler.api.context import HandlerResult, StateProvider
from dray.scheduler.api.core.events import EventDraft
from dray.scheduler.api.writes.core.draft import Draft, WriteContext
from dray.scheduler.api.writes.core.ownership.names import NameOwnership
from dray.scheduler.api.writes.handlers import WriteHandlers
from dray.scheduler.planning.reconcile.data.copies import is_node_lost, pinned_node_name
from dray.scheduler.store.core.backup_records import BackupTargetRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.volumes.api.streaming import Emit
from dray.scheduler.volumes.backups.core import catalog, restore_plan
from dray.scheduler.volumes.backups.core.status import describe_protected_volumes
from dray.scheduler.volumes.backups.core.targets import find_target
from dray.scheduler.volumes.backups.core.volumes import (
    PolicyVolume,
    find_policy_volume,
    refuse_if_per_replica,
)
from dray.scheduler.volumes.backups.operations import BackupOperations
from dray.scheduler.volumes.backups.restore import RestorePlan, restore_on_node, save_replaced_data
from dray.scheduler.volumes.core.recovery import lost_volume_warnings
from dray.views import (
    BackupSelection,
    BackUpVolumeResponse,
    ListBackupsResponse,
    ListProtectedVolumesResponse,
    ResponseHeader,
    RestoreVolumeResponse,
    VerifyBackupResponse,
)

__all__ = ["VolumeBackupHandlers", "find_permitted_volume"]

_NAME_CHARS_MAX: Final = 1_024


class VolumeBackupHandlers:
    """One scheduler's API for the backups of volumes."""

    def __init__(
        self, operations: BackupOperations, states: StateProvider, writes: WriteHandlers
    ) -> None:
        """Store the dependencies."""
        self._operations = operations
        self._states = states
        self._writes = writes

    async def list_protected(
        self, request: cluster_pb2.ListProtectedVolumesRequest
    ) -> HandlerResult:
        """List the volumes that have a policy."""
        state, running = self._states.current(), self._operations.activity.progress_by_volume
        volumes = describe_protected_volumes(state.snapshot, request.project, running)
        listed = tuple(islice(volumes, LIST_ITEMS_MAX))
        return HandlerResult(ListProtectedVolumesResponse(volumes=listed), state)

    async def list_backups(self, request: cluster_pb2.ListBackupsRequest, emit: Emit) -> None:
        """List the backups of a volume, or of all volumes of a project."""
        snapshot, project = self._states.current().snapshot, check_project_name(request.project)
        volume = self._find_volume(request, project, request.volume) if request.volume else None
        record = snapshot.projects.get(project)
        policies = [volume.policy] if volume else record.spec.backups if record else ()
        names = [request.target] if request.target else sorted({item.target for item in policies})
        for name in names or [""]:
            target = find_target(snapshot, name)
            preferred = volume.pin.node_id if volume and volume.pin else None
            nodes = self._operations.repositories.rank_nodes(target.spec.url, preferred)
            items = await self._operations.list_project_snapshots(target, project, nodes)
            listed = (
                catalog.describe_snapshot(item, target.name, snapshot.cluster) for item in items
            )
            backups = [item for item in listed if volume is None or item.volume == volume.label]
            for first in range(0, len(backups), PAGE_ITEMS_MAX):
                emit(ListBackupsResponse(backups=tuple(backups[first : first + PAGE_ITEMS_MAX])))

    async def back_up(self, request: cluster_pb2.BackUpVolumeRequest, emit: Emit) -> None:
        """Back up a volume now."""
        volume = self._find_volume(request, request.project, request.volume)
        await self._operations.back_up(
            volume,
            self._find_target(volume, request.target),
            lambda progress: emit(BackUpVolumeResponse(progress=progress)),
            lambda saved: emit(BackUpVolumeResponse(saved=saved)),
        )

    async def verify(self, request: cluster_pb2.VerifyBackupRequest, emit: Emit) -> None:
        """Run a service's health check on a backup."""
        volume = self._find_volume(request, request.project, request.volume)
        selection = from_proto(request.selection, BackupSelection, name="selection")
        backup, summary = await self._operations.verify(
            volume,
            self._find_target(volume, selection.target),
            selection,
            lambda progress: emit(VerifyBackupResponse(progress=progress)),
        )
        emit(VerifyBackupResponse(backup=backup, summary=summary))

    async def restore(self, request: cluster_pb2.RestoreVolumeRequest, emit: Emit) -> None:
        """Restore a volume on a node, and make that copy the current one."""
        operations = self._operations
        plan = await self._plan_restore(request)
        emit(self._describe_plan(plan))
        if request.write.dry_run:
            return
        async with operations.activity.claim(
            plan.target.name,
            [plan.volume],
            lambda progress: emit(RestoreVolumeResponse(progress=progress)),
        ) as update:
            if not request.discards_old_data:
                await save_replaced_data(
                    operations, plan, update, lambda saved: emit(RestoreVolumeResponse(saved=saved))
                )
            await restore_on_node(operations, plan, update)
            nodes = operations.repositories.observe_nodes()

            def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
                key, node_id = plan.volume.key, plan.node.node_id
                return restore_plan.pin_restored_volume(snapshot, nodes, key, node_id, call)

            result = await self._writes.commit_or_dry_run(request, draft)
        event = EventDraft(
            EventKind.VOLUME,
            EventLevel.INFO,
            plan.volume.display_name,
            f"restored on {plan.node.name} from backup {plan.snapshot.snapshot_id[:8]}",
            "volume restored",
            by=parse_user_name(request.header.caller),
        )
        await operations.results.commit(lambda _: ((), (event,)))
        warnings = tuple(lost_volume_warnings(result.state.snapshot, nodes, request.project))
        emit(RestoreVolumeResponse(ResponseHeader(warnings=warnings)))

    async def _plan_restore(self, request: cluster_pb2.RestoreVolumeRequest) -> RestorePlan:
        snapshot, user = self._states.current().snapshot, parse_user_name(request.header.caller)
        volume = self._find_volume(request, request.project, request.volume)
        source_project = request.source_project or request.project
        if user and (
            user not in snapshot.users or not may_change(snapshot.users[user], source_project)
        ):
            raise PermissionDenied(f"{user} may not read the backups of {source_project[:100]}")
        source = self._find_volume(request, source_project, request.source_volume or request.volume)
        is_tenant = find_tenant(snapshot, user) is not None
        destination = restore_plan.describe_destination(
            snapshot, volume, may_be_undeclared=not is_tenant
        )
        nodes = self._operations.repositories.observe_nodes()
        node = restore_plan.choose_restore_node(snapshot, nodes, volume, request.node)
        restore_plan.refuse_if_in_use(snapshot, nodes, volume.key)
        selection = from_proto(request.selection, BackupSelection, name="selection")
        target = self._find_target(source, selection.target)
        snapshots = await self._operations.list_project_snapshots(target, source_project, [node])
        chosen = catalog.select_backup(snapshots, source, selection, snapshot.cluster)
        return RestorePlan(volume, replace(destination, node=node.name), node, target, chosen)

    def _describe_plan(self, plan: RestorePlan) -> RestoreVolumeResponse:
        snapshot, pin = self._states.current().snapshot, plan.volume.pin
        nodes = self._operations.repositories.observe_nodes()
        return RestoreVolumeResponse(
            backup=catalog.describe_snapshot(plan.snapshot, plan.target.name, snapshot.cluster),
            node=plan.node.name,
            previous_node=pinned_node_name(snapshot, pin) if pin else "",
            is_previous_node_lost=pin is not None and is_node_lost(snapshot, nodes, pin.node_id),
        )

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
    if (tenant := find_tenant(snapshot, user)) is not None:
        if is_path:
            raise PermissionDenied("a tenant cannot back up or restore a node's directory")
        TenantPolicy(snapshot, tenant, project).check_volume(volume.key.volume)
    if not is_path:
        NameOwnership(snapshot, project, user).check_volume_write(volume.key.volume)
    refuse_if_per_replica(snapshot, volume)
    return volume
