"""Implements the client's calls for replicated volumes."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.backups import BackupCalls
from dray.client.unary import Write

__all__ = ["ReplicaCalls"]

_DEFAULT_WRITE: Final = Write()


class ReplicaCalls(BackupCalls):
    """The calls for replicated volumes. A volume is named by its Compose key or Docker name."""

    async def list_replicated_volumes(
        self, project: str = ""
    ) -> views.ListReplicatedVolumesResponse:
        """Return the volumes with `x-dray.copies`, with the ages of their replicas."""
        request = cluster_pb2.ListReplicatedVolumesRequest(project=project)
        return await self._call_and_decode(request, views.ListReplicatedVolumesResponse)

    def promote_replica(
        self,
        project: str,
        volume: str,
        write: Write = _DEFAULT_WRITE,
        *,
        node: str = "",
        is_recovery: bool = False,
    ) -> AsyncGenerator[views.PromoteReplicaResponse, None]:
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
        self, project: str, volume: str, write: Write = _DEFAULT_WRITE, *, source: tuple[str, str]
    ) -> AsyncGenerator[views.ForkVolumeResponse, None]:
        """Make a volume a copy of the replicated `source`, a project and its volume."""
        request = cluster_pb2.ForkVolumeRequest(
            write=self._encode_write_options(write),
            project=project,
            volume=volume,
            source_project=source[0],
            source_volume=source[1],
        )
        return self._stream_and_decode(request, views.ForkVolumeResponse)

    async def snapshot_project(self, project: str) -> views.SnapshotProjectResponse:
        """Take a snapshot of a project's replicated volumes; a revert uses only an apply's own."""
        request = cluster_pb2.SnapshotProjectRequest(project=project)
        return await self._call_and_decode(request, views.SnapshotProjectResponse)

    def revert_project_data(
        self, project: str, write: Write = _DEFAULT_WRITE, *, snapshot_id: str = ""
    ) -> AsyncGenerator[views.RevertProjectDataResponse, None]:
        """Undo the last apply of a project, with the data of its replicated volumes."""
        request = cluster_pb2.RevertProjectDataRequest(
            write=self._encode_write_options(write), project=project, snapshot_id=snapshot_id
        )
        return self._follow_operation(request, views.RevertProjectDataResponse)
