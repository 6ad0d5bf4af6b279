"""Runs a backup job on a node, and connects it to its repository if that is on another node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.backup_jobs import (
    BackupJob,
    BackupReport,
    RepositoryDirectory,
    TunnelConnection,
    TunnelData,
)
from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError, ErrorCode, PeerMisbehaved, Unavailable
from dray.model import NodeRecord
from dray.restic.location import LocationKind, parse_location
from dray.scheduler.state.core.interfaces import Relay, RelayInput, RelayOutput
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.state.transfers import Transfer, splice

SILENCE_TIMEOUT_S: Final = 60.0  # a node reports every second
TUNNEL_CONNECTIONS_MAX: Final = 8  # open at once; a job needs one


async def run_node_job(
    environment: SchedulerEnvironment,
    node: NodeRecord,
    job: BackupJob,
    on_report: Callable[[BackupReport], None],
    archive: AsyncIterator[bytes] | None = None,
) -> None:
    """Run a job to its end. Cancelling this stops it.

    Args:
        archive: The file of a job that stores one.

    Raises:
        DrayError: It failed, or a node was lost.
    """
    location, snapshot = parse_location(job.url), environment.mirror.snapshot
    storage = find_node(snapshot, location.node) if location.kind is LocationKind.NODE else node
    job = replace(
        job,
        node_name=node.name,
        is_tunneled=storage.node_id != node.node_id,
        announces_connections=True,
    )
    try:
        async with environment.relays.open(node.node_id, OpenRelay(backup=job)) as relay:
            connection = _JobConnection(
                environment, relay, node, storage, location.path if job.is_tunneled else ""
            )
            try:
                async with asyncio.TaskGroup() as group:
                    await connection.serve(group, on_report, archive)
            except* DrayError as errors:
                failure = errors.exceptions[0]
            else:
                return
            raise failure
    except DrayError as error:
        if error.code is ErrorCode.UNIMPLEMENTED:
            names = " or ".join(dict.fromkeys((node.name, storage.name)))
            error.message = f"{names} runs a release of dray without backups"
        raise


class _JobConnection:
    """The relay of one job, and those of its tunnel."""

    def __init__(
        self,
        environment: SchedulerEnvironment,
        relay: Relay,
        node: NodeRecord,
        storage: NodeRecord,
        path: str,
    ) -> None:
        self._environment = environment
        self._node = node
        self._relay = relay
        self._storage = storage
        self._path = path
        self._write_lock = asyncio.Lock()  # gRPC allows one write at a time
        self._queues: dict[int, asyncio.Queue[TunnelData]] = {}
        self._transfer_count = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def serve(
        self,
        group: asyncio.TaskGroup,
        on_report: Callable[[BackupReport], None],
        archive: AsyncIterator[bytes] | None,
    ) -> None:
        """Handle what the node sends until its job ends."""
        if archive is not None:
            self._tasks.append(group.create_task(self._send_archive(archive)))
        output = self._relay.output()
        while True:
            try:
                async with asyncio.timeout(SILENCE_TIMEOUT_S):
                    message = await anext(output, None)
                    if isinstance(message, TunnelData):
                        await self._enqueue(group, message)
                        continue
            except TimeoutError:
                raise Unavailable(f"a node has not responded for {SILENCE_TIMEOUT_S:g} s") from None
            if message is None:
                break
            if not isinstance(message, BackupReport):
                raise PeerMisbehaved("the node sent something other than a backup report")
            on_report(message)
        for task in self._tasks:
            task.cancel()

    async def _enqueue(self, group: asyncio.TaskGroup, message: TunnelData) -> None:
        number = message.connection
        if number not in self._queues:
            if not self._path or len(self._queues) + self._transfer_count >= TUNNEL_CONNECTIONS_MAX:
                raise PeerMisbehaved("the node opened a connection that its job does not need")
            storage = OpenRelay(serve_repository=RepositoryDirectory(self._path))
            if message.waiting_name:
                self._transfer_count += 1
                self._tasks.append(group.create_task(self._transfer(message.waiting_name, storage)))
                return
            self._queues[number] = asyncio.Queue(1)
            connection = _SharedConnection(number, self._queues[number], self._send)
            self._tasks.append(group.create_task(self._relay_shared(connection, storage)))
        await self._queues[number].put(message)
        if message.is_end:
            del self._queues[number]

    async def _transfer(self, name: str, storage: OpenRelay) -> None:
        """Connect one of restic's connections to the storing node; a failure ends the job."""
        await self._environment.transfers.splice(
            (self._node.node_id, OpenRelay(tunnel_connection=TunnelConnection(name))),
            (self._storage.node_id, storage),
            f"repository {self._path}",
        )
        self._transfer_count -= 1

    async def _relay_shared(self, connection: _SharedConnection, storage: OpenRelay) -> None:
        self._environment.transfers.note_older_node(self._node.node_id, self._storage.node_id)
        async with self._environment.relays.open(self._storage.node_id, storage) as relay:
            await splice(Transfer(connection, relay, is_direct=False))

    async def _send_archive(self, archive: AsyncIterator[bytes]) -> None:
        async for piece in archive:
            await self._send(piece)
        await self._write(self._relay.end_input)

    async def _send(self, message: RelayInput) -> None:
        await self._write(lambda: self._relay.send(message))

    async def _write(self, write: Callable[[], Awaitable[None]]) -> None:
        async with self._write_lock:
            with contextlib.suppress(Unavailable):  # the job has ended, and its result says how
                await write()


@dataclass(frozen=True, slots=True)
class _SharedConnection:
    """One of restic's connections as a `Relay`; an older node sends them all on its job's."""

    number: int
    queue: asyncio.Queue[TunnelData]
    write: Callable[[RelayInput], Awaitable[None]]
    copied_bytes: int = 0

    async def output(self) -> AsyncIterator[RelayOutput]:
        while not (message := await self.queue.get()).is_end:
            yield message.data

    async def send(self, message: RelayInput) -> None:
        assert isinstance(message, bytes)
        await self.write(TunnelData(self.number, message))

    async def end_input(self) -> None:
        await self.write(TunnelData(self.number, is_end=True))
