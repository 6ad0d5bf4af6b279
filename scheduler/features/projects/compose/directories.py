"""Ships the local directories of a bundle, as `dray up` does those of a checkout."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Sequence
from dataclasses import dataclass

from dray import views
from dray.api.v1 import cluster_pb2, spec_pb2, types_pb2
from dray.convert import CHUNK_BYTES_MAX, from_proto, to_proto
from dray.model import VolumeSpec
from dray.scheduler.application.feature import Application
from dray.scheduler.features.directories.feature import FORWARD_TIMEOUT_S, DirectoryHandlers


@dataclass(frozen=True, slots=True)
class SchedulerDirectoryCalls:
    """The `DirectoryCalls` of the already authorized caller in `header`."""

    app: Application
    header: types_pb2.RequestHeader

    async def send_directory(
        self, project: str, digest: str, archive: AsyncIterable[bytes], *, node: str = ""
    ) -> views.SendDirectoryResponse:
        """Upload files of a version."""
        opened = cluster_pb2.SendDirectoryOpen(
            header=self.header, project=project, digest=digest, node=node
        )

        async def split() -> AsyncIterator[cluster_pb2.SendDirectoryRequest]:
            async for piece in archive:
                for start in range(0, len(piece), CHUNK_BYTES_MAX):
                    chunk = piece[start : start + CHUNK_BYTES_MAX]
                    yield cluster_pb2.SendDirectoryRequest(archive=chunk)

        async def ignore_headers() -> None:
            """Nobody waits for them."""

        if (leader := self.app.environment.remote_leader()) is None:
            message = await self.app.get(DirectoryHandlers).send_directory(opened, split())
        else:
            first = cluster_pb2.SendDirectoryRequest(open=opened)
            message = await self.app.peers.forward_upload(
                "SendDirectory", first, split(), leader, ignore_headers
            )
        return from_proto(message, views.SendDirectoryResponse)

    async def update_directory(
        self,
        project: str,
        volume: VolumeSpec,
        *,
        dry_run: bool = False,
        overwrite: Sequence[str] = (),
    ) -> views.UpdateDirectoryResponse:
        """Bring a version's edits into its volume."""
        request = cluster_pb2.UpdateDirectoryRequest(
            header=self.header,
            project=project,
            volume=to_proto(volume, spec_pb2.VolumeSpec),
            dry_run=dry_run,
            overwrite=overwrite,
        )
        if self.app.environment.is_leader:
            result = await self.app.get(DirectoryHandlers).update_directory(request)
            response: views.UpdateDirectoryResponse = result.reply
            return response
        message = await self.app.peers.call_leader("UpdateDirectory", request, FORWARD_TIMEOUT_S)
        return from_proto(message, views.UpdateDirectoryResponse)
