"""Executes the leader's commands for replicated volumes that arrive on one relay."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc

from dray.api.v1 import node_pb2, replication_pb2
from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport
from dray.convert import from_proto, to_proto
from dray.errors import InvalidRequest, PeerMisbehaved
from dray.names import ClusterId
from dray.node.fence import Fence
from dray.node.volumes.pool.store import ReplicaStore

__all__ = ["ReplicaRelay"]


class ReplicaRelay:
    """One gRPC call. `run_commands` and `read_input` run at the same time."""

    def __init__(
        self,
        call: Any,
        store: ReplicaStore,
        fence: Fence,
        cluster_id: ClusterId,
        opened_boottime_s: float,
    ) -> None:
        """Store the dependencies; the leader learned of the relay after `opened_boottime_s`."""
        self._call = call
        self._store = store
        self._fence = fence
        self._cluster_id = cluster_id
        self._opened_boottime_s = opened_boottime_s
        self._input: asyncio.Queue[node_pb2.RelayResponse] = asyncio.Queue(1)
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
                    encoded = to_proto(report, replication_pb2.ReplicaReport)
                    await self._call.write(node_pb2.RelayRequest(replica=encoded))
        finally:
            self._is_done = True
            while not self._input.empty():
                self._input.get_nowait()

    async def read_input(self) -> None:
        """Pass on what the leader sends, until it ends the call."""
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while (message := await self._call.read()) is not grpc.aio.EOF:
                if not self._is_done:
                    await self._input.put(message)

    async def _execute(self, command: ReplicaCommand) -> ReplicaReport:
        if command.action is not ReplicaAction.ASSIGN_LEASES:
            with self._store.last_snapshots.observe(command):
                return await self._store.execute(
                    command,
                    cluster_id=self._cluster_id,
                    opened_boottime_s=self._opened_boottime_s,
                    read=self._receive_snapshot,
                    write=self._send_piece,
                )
        if command.leases is None:
            raise InvalidRequest("the command has no leases")
        return ReplicaReport(leases=await self._fence.assign(command.leases))

    async def _receive_snapshot(self) -> AsyncIterator[bytes]:
        while (kind := (message := await self._input.get()).WhichOneof("message")) == "archive":
            yield message.archive
        if kind != "archive_end":
            raise PeerMisbehaved("the leader did not finish the snapshot")

    async def _send_piece(self, piece: bytes) -> None:
        await self._call.write(node_pb2.RelayRequest(archive=piece))
