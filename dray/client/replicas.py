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
        return self._stream_and_decode(request, views.PromoteReplicaResponse)
