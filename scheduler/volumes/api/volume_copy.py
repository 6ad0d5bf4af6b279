"""Streams a volume from one node to another through the leader, for `dray volume move`."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from dray.api.v1 import cluster_pb2, stream_pb2
from dray.convert import to_proto
from dray.errors import PeerMisbehaved, Unavailable
from dray.scheduler.api.context import ApiEnvironment
from dray.scheduler.api.core.interfaces import Relay
from dray.scheduler.api.streams.relayed import StreamHandlers
from dray.scheduler.volumes.api.streaming import Emit
from dray.views import CopyOptions, CopyVolumeResponse, TaskTarget, TransferProgress, VolumeTarget

__all__ = ["copy_volume"]

PROGRESS_INTERVAL_S: Final = 1.0
_CONTENT_PATH: Final = "/."  # of the volume, without a directory around it


async def copy_volume(
    environment: ApiEnvironment,
    streams: StreamHandlers,
    request: cluster_pb2.CopyVolumeRequest,
    emit: Emit,
) -> None:
    """Copy a volume with the checks of `CopyFromTask` and `CopyToTask`.

    Raises:
        DrayError: It was refused or broke off; the source is not changed.
    """

    def open_copy(options: CopyOptions) -> cluster_pb2.CopyOpen:
        message = to_proto(options, stream_pb2.CopyOptions)
        return cluster_pb2.CopyOpen(header=request.header, options=message)

    old = VolumeTarget(request.source_node, request.volume, request.project)
    new = VolumeTarget(request.node, request.volume, request.project, is_emptied=True, is_new=True)
    reading = streams.resolve_copy_source(
        open_copy(CopyOptions(TaskTarget(), _CONTENT_PATH, volume=old, is_exact=True))
    )
    writing = streams.resolve_copy_destination(
        open_copy(CopyOptions(TaskTarget(), _CONTENT_PATH, keep_owner=True, volume=new))
    )
    done_bytes = 0

    async def pump(source: Relay, destination: Relay) -> None:
        nonlocal done_bytes
        async for piece in source.output():
            if not isinstance(piece, bytes):
                raise PeerMisbehaved("the node sent no archive")
            try:
                await destination.send(piece)
            except Unavailable:  # it has ended, and its result says why
                return
            done_bytes += len(piece)
        with contextlib.suppress(Unavailable):
            await destination.end_input()

    async with (
        environment.relays.open(*reading) as source,
        environment.relays.open(*writing) as destination,
    ):
        pumping = asyncio.create_task(pump(source, destination), name="volume copy")
        result = asyncio.create_task(_wait_for_end(destination), name="volume copy result")
        try:
            while not result.done():
                step = "checking" if pumping.done() else "copying"
                emit(CopyVolumeResponse(progress=TransferProgress(step, done_bytes)))
                waiting = {task for task in (pumping, result) if not task.done()}
                await asyncio.wait(
                    waiting, timeout=PROGRESS_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED
                )
                if pumping.done():
                    pumping.result()
            result.result()
        finally:
            pumping.cancel()
            result.cancel()
            await asyncio.gather(pumping, result, return_exceptions=True)


async def _wait_for_end(relay: Relay) -> None:
    async for _ in relay.output():
        continue
