"""Handles the RPCs of backup targets."""

from __future__ import annotations

from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.backup_jobs import BackupJob, BackupReport, RepositorySetup
from dray.convert import from_proto, refuse_unknown_fields, to_bytes
from dray.errors import DrayError, FailedPrecondition, InvalidRequest, Unavailable
from dray.model import NodeRecord
from dray.names import RequestId
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.rpc import Emit, Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.features.volumes.backups.removal import remove_backups
from dray.scheduler.features.volumes.core.backups import targets
from dray.scheduler.features.volumes.core.backups.status import describe_targets
from dray.scheduler.features.volumes.handlers.calls import VolumeHandlers
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.views import (
    BackUpClusterResponse,
    BackupCredentials,
    BackupTargetSpec,
    ListBackupTargetsResponse,
    RemoveBackupsResponse,
    SetBackupTargetResponse,
    TransferProgress,
)

_CREDENTIALS_BYTES_MAX: Final = 65_536


class TargetHandlers(VolumeHandlers):
    """One scheduler's API for backup targets."""

    @Rpc("SetBackupTarget", Right.ADMINISTER, Routing.LEADER)
    async def set_target(self, request: cluster_pb2.SetBackupTargetRequest, emit: Emit) -> None:
        """Create or open a repository, and only then store its target."""
        if request.credentials.ByteSize() > _CREDENTIALS_BYTES_MAX:
            raise InvalidRequest(f"the credentials exceed {_CREDENTIALS_BYTES_MAX:,} bytes")
        refuse_unknown_fields(request.spec, name="spec")
        refuse_unknown_fields(request.credentials, name="credentials")
        spec = from_proto(request.spec, BackupTargetSpec, name="spec")
        credentials = from_proto(request.credentials, BackupCredentials, name="credentials")
        environment, repositories = self._operations.environment, self._operations.repositories
        if spec.cluster_schedule and not environment.has_managed_etcd:
            raise FailedPrecondition(
                "the state of this cluster is in an external etcd, which dray does not back up",
                hint="pass --no-cluster-backup, and use etcd's snapshots",
            )

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            targets.check_target(snapshot, request.name, spec, credentials)
            record = BackupTargetRecord(request.name, spec, to_bytes(credentials))
            sealed = environment.sealer.seal(record)
            return targets.set_target(snapshot, sealed, call, may_replace=request.replace)

        # A refused target must not leave a repository behind.
        draft(self._states.current().snapshot, WriteContext(RequestId(environment.ids.new()), 0.0))
        reports: list[BackupReport] = []
        if not request.write.dry_run:
            setup = RepositorySetup(await repositories.derive_node_password(credentials.passphrase))
            await repositories.run(
                self._choose_setup_node(spec.url),
                BackupJob(spec.url, credentials, setup=setup),
                lambda progress: emit(SetBackupTargetResponse(progress=progress)),
                reports.append,
            )
        await self._writer.commit_or_dry_run(request, draft)
        emit(SetBackupTargetResponse(summary=reports[-1].summary if reports else "not opened"))

    def _choose_setup_node(self, url: str) -> NodeRecord:
        """Return a manager: it gets the passphrase, which opens the keys of the cluster."""
        nodes = self._operations.repositories.rank_nodes(url)
        if self._operations.environment.has_managed_etcd:
            nodes = [node for node in nodes if node.is_manager]
        if not nodes:
            raise Unavailable("no manager's node daemon is ready", hint="see `dray node ls`")
        return nodes[0]

    @Rpc("ListBackupTargets", Right.READ)
    async def list_targets(self, _: cluster_pb2.ListBackupTargetsRequest) -> HandlerResult:
        """List the targets."""
        state = self._states.current()
        listed = tuple(describe_targets(state.snapshot))
        return HandlerResult(ListBackupTargetsResponse(targets=listed), state)

    @Rpc("RemoveBackupTarget", Right.ADMINISTER)
    async def remove_target(self, request: cluster_pb2.RemoveBackupTargetRequest) -> HandlerResult:
        """Remove a target."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return targets.remove_target(snapshot, request.name, call, force=request.force)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("RemoveBackups", Right.ADMINISTER, Routing.LEADER)
    async def remove_backups(self, request: cluster_pb2.RemoveBackupsRequest, emit: Emit) -> None:
        """Delete backups by their ids."""
        target = targets.find_target(self._states.current().snapshot, request.target)
        backups = await remove_backups(
            self._operations, target, request.backup_ids, dry_run=request.dry_run
        )
        emit(RemoveBackupsResponse(backups=backups))

    @Rpc("BackUpCluster", Right.ADMINISTER, Routing.LEADER)
    async def back_up_cluster(self, request: cluster_pb2.BackUpClusterRequest, emit: Emit) -> None:
        """Save the cluster's state now, and the images that no registry has."""
        target = targets.find_target(self._states.current().snapshot, request.target)

        def show(progress: TransferProgress) -> None:
            emit(BackUpClusterResponse(progress=progress))

        saved = await self._calls.cluster_backups.back_up(target, show, is_manual=True)
        try:
            await self._calls.backups.images.save(target, show)
        except DrayError as error:
            message = f"the state is saved, but not all images: {error.message}"
            raise FailedPrecondition(message, hint=error.hint) from error
        emit(BackUpClusterResponse(saved=saved))
