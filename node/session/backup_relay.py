"""Connects a backup job to its relay: reports, the leader's archive, and the tunnel."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc

from dray.api.v1 import backup_pb2, node_pb2
from dray.cluster.backup_jobs import BackupJob, BackupReport, TunnelData
from dray.convert import from_proto, to_proto
from dray.errors import FailedPrecondition
from dray.node.features.volumes.backups.jobs import BackupJobs
from dray.node.features.volumes.backups.tunnel import TunnelEntrance
from dray.node.volumes.spool import spool_chunks

__all__ = ["BackupRelay"]


class BackupRelay:
    """One job on one gRPC call. `run_job` and `read_input` run at the same time."""

    def __init__(self, call: Any, jobs: BackupJobs, spool_directory: Path) -> None:
        """Store the dependencies."""
        self._call = call
        self._jobs = jobs
        self._spool_directory = spool_directory
        self._write_lock = asyncio.Lock()  # gRPC allows one write at a time
        self._tunnel = TunnelEntrance(self._send_tunnel_data)
        self._archive: asyncio.Queue[bytes | None] = asyncio.Queue(1)
        self._is_archive_complete = False

    async def run_job(self, job: BackupJob) -> None:
        """Run the job.

        Raises:
            DrayError: It failed.
        """
        async with contextlib.AsyncExitStack() as stack:
            archive = self._receive_archive()
            if job.store is not None:  # first: it would block the tunnel's data behind it
                archive = await stack.enter_async_context(
                    spool_chunks(archive, self._spool_directory)
                )
                if job.is_tunneled and not self._is_archive_complete:
                    raise FailedPrecondition(f"{self._spool_directory} has too little free space")
            if job.is_tunneled:
                await stack.enter_async_context(self._tunnel.listen())
            command = self._tunnel.command if job.is_tunneled else ()
            await self._jobs.execute(job, self._send_report, archive, command)

    async def read_input(self) -> None:
        """Pass on what the leader sends, until it ends the call."""
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while (response := await self._call.read()) is not grpc.aio.EOF:
                match response.WhichOneof("message"):
                    case "tunnel":
                        await self._tunnel.receive(from_proto(response.tunnel, TunnelData))
                    case "archive":
                        await self._archive.put(response.archive)
                    case "archive_end":
                        await self._archive.put(None)

    async def _receive_archive(self) -> AsyncIterator[bytes]:
        while (piece := await self._archive.get()) is not None:
            yield piece
        self._is_archive_complete = True

    async def _send_report(self, report: BackupReport) -> None:
        await self._write(backup=to_proto(report, backup_pb2.BackupReport))

    async def _send_tunnel_data(self, message: TunnelData) -> None:
        await self._write(tunnel=to_proto(message, backup_pb2.TunnelData))

    async def _write(self, **message: Any) -> None:
        async with self._write_lock:
            await self._call.write(node_pb2.RelayRequest(**message))
