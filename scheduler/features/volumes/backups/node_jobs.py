"""Runs a backup job on a node, and connects it to its repository if that is on another node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Final

from dray.cluster.backup_jobs import (
    BackupJob,
    BackupReport,
    RepositoryDirectory,
    TunnelConnection,
    TunnelData,
)
from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError, PeerMisbehaved, Unavailable
from dray.model import NodeRecord
from dray.restic.location import LocationKind, parse_location
from dray.scheduler.state.core.interfaces import Relay
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import SchedulerEnvironment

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
            except TimeoutError:
                raise Unavailable(f"a node has not responded for {SILENCE_TIMEOUT_S:g} s") from None
            if message is None:
                break
            if isinstance(message, TunnelData):
                self._begin_transfer(group, message.waiting_name)
            elif isinstance(message, BackupReport):
                on_report(message)
            else:
                raise PeerMisbehaved("the node sent something other than a backup report")
        for task in self._tasks:
            task.cancel()

    def _begin_transfer(self, group: asyncio.TaskGroup, name: str) -> None:
        if not (name and self._path) or self._transfer_count >= TUNNEL_CONNECTIONS_MAX:
            raise PeerMisbehaved("the node opened a connection that its job does not need")
        self._transfer_count += 1
        self._tasks.append(group.create_task(self._transfer(name)))

    async def _transfer(self, name: str) -> None:
        """Connect one of restic's connections to the storing node; a failure ends the job."""
        await self._environment.transfers.splice(
            (self._node.node_id, OpenRelay(tunnel_connection=TunnelConnection(name))),
            (self._storage.node_id, OpenRelay(serve_repository=RepositoryDirectory(self._path))),
            f"repository {self._path}",
        )
        self._transfer_count -= 1

    async def _send_archive(self, archive: AsyncIterator[bytes]) -> None:
        async for piece in archive:
            with contextlib.suppress(Unavailable):  # the job has ended, and its result says how
                await self._relay.send(piece)
        with contextlib.suppress(Unavailable):  # likewise
            await self._relay.end_input()
