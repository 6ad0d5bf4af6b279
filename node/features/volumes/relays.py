"""Connects backup jobs and the commands for replicated volumes to their relays."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from dray.cluster.backup_jobs import BackupJob, TunnelData
from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport, ReplicaSession
from dray.convert import from_proto
from dray.errors import FailedPrecondition, InvalidRequest, PeerMisbehaved
from dray.node.daemon.node import Node
from dray.node.features.volumes.backups.jobs import BackupJobs
from dray.node.features.volumes.backups.tunnel import TunnelEntrance
from dray.node.features.volumes.spool import spool_chunks
from dray.node.session.relays import Relay, RelayInput


async def serve_backup_job(jobs: BackupJobs, node: Node, relay: Relay, job: BackupJob) -> None:
    """Run a job, with its reports, the leader's archive and its tunnel on the relay."""
    backup = _BackupRelay(relay, jobs, node.agent.data_directory)
    await relay.run_until_closed(backup.run_job(job), relay.forward_input(backup.receive))


async def serve_replica_commands(node: Node, relay: Relay, _: ReplicaSession) -> None:
    """Execute the leader's commands for replicated volumes, until it ends the call."""
    replicas = _ReplicaRelay(node, relay)
    await relay.run_until_closed(replicas.run_commands(), relay.forward_input(replicas.receive))


class _BackupRelay:
    """One job on one gRPC call. `run_job` and `receive` run at the same time."""

    def __init__(self, relay: Relay, jobs: BackupJobs, spool_directory: Path) -> None:
        """Store the dependencies."""
        self._relay = relay
        self._jobs = jobs
        self._spool_directory = spool_directory
        self._tunnel = TunnelEntrance(relay.send)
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
            await self._jobs.execute(job, self._relay.send, archive, command)

    async def receive(self, message: RelayInput) -> None:
        match message.WhichOneof("message"):
            case "tunnel":
                await self._tunnel.receive(from_proto(message.tunnel, TunnelData))
            case "archive":
                await self._archive.put(message.archive)
            case "archive_end":
                await self._archive.put(None)

    async def _receive_archive(self) -> AsyncIterator[bytes]:
        while (piece := await self._archive.get()) is not None:
            yield piece
        self._is_archive_complete = True


class _ReplicaRelay:
    """One gRPC call. `run_commands` and `receive` run at the same time."""

    def __init__(self, node: Node, relay: Relay) -> None:
        self._node = node
        self._relay = relay
        self._input: asyncio.Queue[RelayInput] = asyncio.Queue(1)
        self._is_done = False

    async def run_commands(self) -> None:
        """Execute commands until cancelled.

        Raises:
            DrayError: One failed.
        """
        try:
            while True:
                message = await self._input.get()
                if message.WhichOneof("message") == "replica":  # not the rest of a known snapshot
                    report = await self._execute(from_proto(message.replica, ReplicaCommand))
                    await self._relay.send(report)
        finally:
            self._is_done = True
            while not self._input.empty():
                self._input.get_nowait()

    async def receive(self, message: RelayInput) -> None:
        if not self._is_done:
            await self._input.put(message)

    async def _execute(self, command: ReplicaCommand) -> ReplicaReport:
        if command.action is not ReplicaAction.ASSIGN_LEASES:
            with self._node.replicas.last_snapshots.observe(command):
                return await self._node.replicas.execute(
                    command,
                    cluster_id=self._node.cluster_id,
                    opened_boottime_s=self._relay.opened_boottime_s,
                    read=self._receive_snapshot,
                    write=self._relay.send_bytes,
                )
        if command.leases is None:
            raise InvalidRequest("the command has no leases")
        return ReplicaReport(leases=await self._node.fence.assign(command.leases))

    async def _receive_snapshot(self) -> AsyncIterator[bytes]:
        while (kind := (message := await self._input.get()).WhichOneof("message")) == "archive":
            yield message.archive
        if kind != "archive_end":
            raise PeerMisbehaved("the leader did not finish the snapshot")
