"""Implements the client's calls for backup targets, and for backups, copies and replicas.

A long operation is a stream of progress and results. It has succeeded when the stream ends without
an error. One on a volume continues in the cluster if the stream is closed or breaks;
`cancel_volume_operation` ends it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from dray import views
from dray.api.v1 import backup_pb2, cluster_pb2, directories_pb2, spec_pb2
from dray.client.streams import StreamCalls
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import from_proto, to_proto
from dray.errors import DrayError
from dray.model import SlotKey

if TYPE_CHECKING:
    from dray.model import ServerDirectory, VolumeSpec

_RESUME_ATTEMPTS_MAX: Final = 30  # a second apart; an election takes about ten
_DIRECTORY_S: Final = 600.0  # for copying and comparing files


class VolumeCalls(StreamCalls, UnaryCalls):
    """The volume calls of a client. A volume is named by its Compose key, Docker name or path."""

    def set_backup_target(
        self,
        name: str,
        spec: views.BackupTargetSpec,
        credentials: views.BackupCredentials,
        write: Write = DEFAULT_WRITE,
        *,
        replace: bool = False,
    ) -> AsyncGenerator[views.SetBackupTargetResponse]:
        """Create or open a restic repository, and add it as a backup target."""
        request = cluster_pb2.SetBackupTargetRequest(
            write=self._encode_write_options(write),
            name=name,
            spec=to_proto(spec, backup_pb2.BackupTargetSpec),
            credentials=to_proto(credentials, backup_pb2.BackupCredentials),
            replace=replace,
        )
        return self._stream_and_decode(request, views.SetBackupTargetResponse)

    async def list_backup_targets(self) -> views.ListBackupTargetsResponse:
        """Return the backup targets by name."""
        request = cluster_pb2.ListBackupTargetsRequest()
        return await self._call(request, views.ListBackupTargetsResponse)

    async def remove_backup_target(
        self, name: str, write: Write = DEFAULT_WRITE, *, force: bool = False
    ) -> views.RemoveBackupTargetResponse:
        """Remove a backup target, but not its backups; with `force`, even if volumes use it."""
        request = cluster_pb2.RemoveBackupTargetRequest(name=name, force=force)
        return await self._call_write(request, write, views.RemoveBackupTargetResponse)

    def remove_backups(
        self, target: str, backup_ids: Sequence[str], *, dry_run: bool = False
    ) -> AsyncGenerator[views.RemoveBackupsResponse]:
        """Delete backups by their ids, with those that were made at the same instant."""
        request = cluster_pb2.RemoveBackupsRequest(
            target=target, backup_ids=backup_ids, dry_run=dry_run
        )
        return self._stream_and_decode(request, views.RemoveBackupsResponse)

    def back_up_cluster(self, target: str = "") -> AsyncGenerator[views.BackUpClusterResponse]:
        """Save the cluster's state to a backup target; empty: to the only one."""
        request = cluster_pb2.BackUpClusterRequest(target=target)
        return self._stream_and_decode(request, views.BackUpClusterResponse)

    async def list_protected_volumes(
        self, project: str = "", *, with_unprotected: bool = False
    ) -> views.ListProtectedVolumesResponse:
        """Return the volumes that have a backup policy, with their last results."""
        request = cluster_pb2.ListProtectedVolumesRequest(
            project=project, with_unprotected=with_unprotected
        )
        return await self._call(request, views.ListProtectedVolumesResponse)

    async def list_backups(
        self, project: str, volume: str = "", *, target: str = ""
    ) -> views.ListBackupsResponse:
        """Return the backups that a target has of a volume, or of a project; oldest first.

        With an empty `project`, an admin gets those of the cluster's state.
        """
        request = cluster_pb2.ListBackupsRequest(project=project, volume=volume, target=target)
        parts = [part async for part in self._stream_and_decode(request, views.ListBackupsResponse)]
        backups = (backup for part in parts for backup in part.backups)
        return views.ListBackupsResponse(
            backups=tuple(sorted(backups, key=lambda backup: backup.unix_s))
        )

    def back_up_volume(
        self, project: str, volume: str, *, target: str = "", accept_size: bool = False
    ) -> AsyncGenerator[views.BackUpVolumeResponse]:
        """Back up a volume now, with those that its policy saves at the same moment.

        With `accept_size`, the volume has really shrunk: its backup is not suspect.
        """
        request = cluster_pb2.BackUpVolumeRequest(
            project=project, volume=volume, target=target, accepts_size=accept_size
        )
        return self._follow_operation(request, views.BackUpVolumeResponse)

    def restore_volume(
        self,
        project: str,
        volume: str,
        selection: views.BackupSelection,
        write: Write = DEFAULT_WRITE,
        *,
        node: str = "",
        source: tuple[str, str] = ("", ""),
        discard_old_data: bool = False,
    ) -> AsyncGenerator[views.RestoreVolumeResponse]:
        """Replace a volume by a backup, or create it. The first response is the plan.

        Args:
            project: The project of the volume that is written.
            volume: The volume that is written. No task may use it, except on a lost node.
            selection: The backup.
            write: Write options; a dry run yields only the plan.
            node: The node that gets it; empty: its own, or another if that is lost.
            source: The project and volume that the backup was made of; empty: the same.
            discard_old_data: Do not back up the data that is replaced.
        """
        request = cluster_pb2.RestoreVolumeRequest(
            write=self._encode_write_options(write),
            project=project,
            volume=volume,
            node=node,
            selection=to_proto(selection, backup_pb2.BackupSelection),
            source_project=source[0],
            source_volume=source[1],
            discards_old_data=discard_old_data,
        )
        return self._follow_operation(request, views.RestoreVolumeResponse)

    def verify_backup(
        self, project: str, volume: str, selection: views.BackupSelection | None = None
    ) -> AsyncGenerator[views.VerifyBackupResponse]:
        """Restore a backup temporarily, check its checksums, and start a database on it."""
        request = cluster_pb2.VerifyBackupRequest(
            project=project,
            volume=volume,
            selection=to_proto(selection or views.BackupSelection(), backup_pb2.BackupSelection),
        )
        return self._follow_operation(request, views.VerifyBackupResponse)

    def copy_volume(
        self, project: str, volume: str, source_node: str, node: str
    ) -> AsyncGenerator[views.CopyVolumeResponse]:
        """Copy an unused volume, by its Docker name, to a node that lacks it; see `move_volume`."""
        request = cluster_pb2.CopyVolumeRequest(
            project=project, volume=volume, source_node=source_node, node=node
        )
        return self._stream_and_decode(request, views.CopyVolumeResponse)

    def transfer_volume(
        self,
        project: str,
        volume: str,
        node: str,
        write: Write = DEFAULT_WRITE,
        *,
        source_node: str = "",
    ) -> AsyncGenerator[views.TransferVolumeResponse]:
        """Move a volume without replicas, by its Docker name, and remove the old copy.

        The move stops a set's member whose only volume it is. Stop any other service first.
        """
        request = cluster_pb2.TransferVolumeRequest(
            write=self._encode_write_options(write),
            project=project,
            volume=volume,
            source_node=source_node,
            node=node,
        )
        return self._follow_operation(request, views.TransferVolumeResponse)

    async def cancel_volume_operation(
        self, project: str, volume: str
    ) -> views.CancelVolumeOperationResponse:
        """End the move, restore, backup or other operation that runs on a volume."""
        request = cluster_pb2.CancelVolumeOperationRequest(project=project, volume=volume)
        replies = self._stream_and_decode(request, views.CancelVolumeOperationResponse)
        return [reply async for reply in replies][-1]

    async def dismiss_lost_writes(
        self, project: str, volume: str, write: Write = DEFAULT_WRITE
    ) -> views.DismissLostWritesResponse:
        """Stop reporting the writes that failovers have lost; an empty `volume` means all."""
        request = cluster_pb2.DismissLostWritesRequest(project=project, volume=volume)
        return await self._call_write(request, write, views.DismissLostWritesResponse)

    async def list_replicated_volumes(
        self, project: str = ""
    ) -> views.ListReplicatedVolumesResponse:
        """Return the volumes with `x-dray.copies`, with the ages of their replicas."""
        request = cluster_pb2.ListReplicatedVolumesRequest(project=project)
        return await self._call(request, views.ListReplicatedVolumesResponse)

    def promote_replica(
        self,
        project: str,
        volume: str,
        write: Write = DEFAULT_WRITE,
        *,
        node: str = "",
        is_recovery: bool = False,
    ) -> AsyncGenerator[views.PromoteReplicaResponse]:
        """Move a replicated volume without loss, or recover a lost one from a replica."""
        request = cluster_pb2.PromoteReplicaRequest(
            write=self._encode_write_options(write),
            project=project,
            volume=volume,
            node=node,
            is_recovery=is_recovery,
        )
        return self._follow_operation(request, views.PromoteReplicaResponse)

    def fork_volume(
        self, project: str, volume: str, write: Write = DEFAULT_WRITE, *, source: tuple[str, str]
    ) -> AsyncGenerator[views.ForkVolumeResponse]:
        """Make a volume a copy of the replicated `source`, a project and its volume."""
        request = cluster_pb2.ForkVolumeRequest(
            write=self._encode_write_options(write),
            project=project,
            volume=volume,
            source_project=source[0],
            source_volume=source[1],
        )
        return self._stream_and_decode(request, views.ForkVolumeResponse)

    async def inspect_data(
        self, names: Sequence[str], nodes: Sequence[str]
    ) -> views.InspectDataResponse:
        """Report what Docker volumes and host paths contain on these nodes."""
        request = cluster_pb2.InspectDataRequest(nodes=nodes)
        request.query.names.extend(names)
        return await self._call(request, views.InspectDataResponse)

    async def preview_volume_files(
        self, project: str, volumes: Sequence[str]
    ) -> views.PreviewVolumeFilesResponse:
        """List the files in containers that a move or a conversion of volumes would discard."""
        request = cluster_pb2.PreviewVolumeFilesRequest(project=project, volumes=volumes)
        from dray.cluster.changed_files import PREVIEW_TIMEOUT_S

        return await self._call(
            request, views.PreviewVolumeFilesResponse, extra_s=PREVIEW_TIMEOUT_S
        )

    async def preview_drain_files(
        self, node: str, slots: Sequence[SlotKey] = ()
    ) -> views.PreviewDrainFilesResponse:
        """List the files that a node's containers, or those of some slots, lose when they move."""
        request = cluster_pb2.PreviewDrainFilesRequest(node=node)
        for slot in slots:
            request.slots.add(project=slot.project, service=slot.service, slot=slot.slot)
        from dray.cluster.changed_files import PREVIEW_TIMEOUT_S

        return await self._call(request, views.PreviewDrainFilesResponse, extra_s=PREVIEW_TIMEOUT_S)

    async def locate_directories(
        self,
        project: str,
        claims: Sequence[views.DirectoryClaim] = (),
        *,
        dry_run: bool = False,
        server_directories: Sequence[ServerDirectory] = (),
    ) -> views.LocateDirectoriesResponse:
        """List the volumes of local directories, and give new ones the data that nodes have."""
        request = cluster_pb2.LocateDirectoriesRequest(
            project=project,
            claims=[to_proto(claim, directories_pb2.DirectoryClaim) for claim in claims],
            server_directories=[to_proto(d, spec_pb2.ServerDirectory) for d in server_directories],
            dry_run=dry_run,
        )
        return await self._call(request, views.LocateDirectoriesResponse, extra_s=_DIRECTORY_S)

    async def send_directory(
        self, project: str, digest: str, archive: AsyncIterable[bytes], *, node: str = ""
    ) -> views.SendDirectoryResponse:
        """Upload files of a local directory, as `up` does; the response lists missing ones."""
        opened = cluster_pb2.SendDirectoryOpen(project=project, digest=digest, node=node)
        reply = await self._send_archive("SendDirectory", opened, archive)
        return from_proto(reply, views.SendDirectoryResponse)

    async def update_directory(
        self,
        project: str,
        volume: VolumeSpec,
        *,
        dry_run: bool = False,
        overwrite: Sequence[str] = (),
    ) -> views.UpdateDirectoryResponse:
        """Bring uploaded edits into the volume of a local directory; `up` does that."""
        request = cluster_pb2.UpdateDirectoryRequest(
            project=project,
            volume=to_proto(volume, spec_pb2.VolumeSpec),
            dry_run=dry_run,
            overwrite=overwrite,
        )
        return await self._call(request, views.UpdateDirectoryResponse, extra_s=_DIRECTORY_S)

    async def snapshot_project(self, project: str) -> views.SnapshotProjectResponse:
        """Take a snapshot of a project's replicated volumes; a revert uses only an apply's own."""
        request = cluster_pb2.SnapshotProjectRequest(project=project)
        return await self._call(request, views.SnapshotProjectResponse)

    def revert_project_data(
        self,
        project: str,
        write: Write = DEFAULT_WRITE,
        *,
        snapshot_id: str = "",
        to_release: int | None = None,
    ) -> AsyncGenerator[views.RevertProjectDataResponse]:
        """Return a project to an earlier release, with the data of its replicated volumes."""
        request = cluster_pb2.RevertProjectDataRequest(
            write=self._encode_write_options(write),
            project=project,
            snapshot_id=snapshot_id,
            to_release=to_release or 0,
        )
        return self._follow_operation(request, views.RevertProjectDataResponse)

    async def _follow_operation[V](self, request: Any, reply_class: type[V]) -> AsyncGenerator[V]:
        """Yield the responses of an operation on a volume, also across a change of leader.

        A repeated request finds its operation by its id. The failure of one is never retryable.
        """
        has_id = hasattr(request, "write")
        is_dry_run = has_id and request.write.dry_run
        has_begun, failures = False, 0
        while True:
            try:
                async with contextlib.aclosing(
                    self._stream_and_decode(request, reply_class)
                ) as replies:
                    async for reply in replies:
                        has_begun, failures = True, 0
                        yield reply
            except DrayError as error:
                failures += 1
                if is_dry_run or not (error.retryable and has_begun):
                    raise
                if not has_id or failures > _RESUME_ATTEMPTS_MAX:
                    error.hint = "the cluster continues the operation; see `dray volume ls`"
                    raise
                await asyncio.sleep(1.0)
            else:
                return
