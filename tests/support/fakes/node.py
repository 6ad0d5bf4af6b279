"""A node without containers: it speaks node.proto, and whatever it is assigned runs at once.

For tests and benchmarks of schedulers. Like a real node it finds the leader, keeps what it runs
while there is none, and refuses an assignment that is older than the one it holds.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from typing import Any

import grpc

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, node_pb2_grpc, state_pb2
from dray.convert import WIRE_MINOR, from_proto, to_proto
from dray.model import (
    NO_EPOCH,
    Assignment,
    AttemptReport,
    AttemptState,
    Epoch,
    NodeInfo,
    StoreRevision,
    TaskAssignment,
)
from dray.names import TaskId
from dray.tls import Tls, client_channel

__all__ = ["SimNode", "running_nodes"]

RETRY_S = 0.1
READ_S = 30.0  # a leader's stream that says nothing for so long is opened again


class SimNode:
    """One node.

    Attributes:
        info: Who it says it is.
        tasks: What it runs, by task.
        ended: Tasks that were told to end, or were taken out of the assignment.
        version: Epoch and revision of the assignment that it holds.
        pushes: Assignments that were accepted.
        log_relays: How often it was asked to open a relay for logs; it opens none of any kind.
        failing_images: Tasks of these images fail instead of running.
        upgrade: Its report; every step of an upgrade succeeds at once.
        is_mute: While set, it does not connect.
    """

    def __init__(self, info: NodeInfo, schedulers: Sequence[HostPort]) -> None:
        self.info = info
        self.tasks: dict[TaskId, TaskAssignment] = {}
        self.ended: list[TaskId] = []
        self.version: tuple[Epoch, StoreRevision] = (NO_EPOCH, StoreRevision(0))
        self.pushes = 0
        self.log_relays = 0
        self.upgrade = node_pb2.UpgradeReport()
        self.failing_images: set[str] = set()
        self._failed: set[TaskId] = set()
        self.cluster_id = b""
        self._schedulers = list(schedulers)
        self._next = 0

    async def run(self, channel_to: Callable[[HostPort], grpc.aio.Channel]) -> None:
        """Keep a stream to the leader until cancelled."""
        leader: HostPort | None = None
        while True:
            address = leader or self._schedulers[self._next % len(self._schedulers)]
            self._next += 1
            leader = None
            with contextlib.suppress(grpc.aio.AioRpcError, TimeoutError, asyncio.InvalidStateError):
                leader = await self._session(channel_to(address))
            if leader is None:
                await asyncio.sleep(RETRY_S)

    async def _session(self, channel: grpc.aio.Channel) -> HostPort | None:
        """Talk to one scheduler until the stream ends; return who leads, if it said so."""
        call = node_pb2_grpc.NodeServiceStub(channel).Session()
        try:
            await self._send(call, hello=self._hello())
            while isinstance(message := await call.read(), node_pb2.SessionResponse):
                self.cluster_id = message.cluster_id
                match message.WhichOneof("message"):
                    case "not_leader":
                        leader = message.not_leader.leader
                        return HostPort(leader.host, leader.port) if leader.host else None
                    case "welcome":
                        await self._send(call, attempts=self._reports(is_complete=True))
                        await self._send(call, upgrade=self.upgrade)
                    case "upgrade":
                        self.upgrade.order.CopyFrom(message.upgrade)
                        if message.upgrade.step == node_pb2.UPGRADE_STEP_SWITCH:
                            self.upgrade.release = message.upgrade.version
                        await self._send(call, upgrade=self.upgrade)
                    case "assignment":
                        await self._take(call, message.assignment.assignment)
                    case "ping":
                        await self._send(call, pong=node_pb2.Pong(sequence=message.ping.sequence))
                    case "open_relay":
                        self.log_relays += message.open_relay.HasField("logs")
                    case _:
                        pass
        finally:
            call.cancel()
        return None

    def _hello(self) -> node_pb2.Hello:
        hello = node_pb2.Hello(node=to_proto(self.info, state_pb2.NodeInfo), is_new=True)
        hello.wire_minor = WIRE_MINOR
        epoch, _ = self.version
        if epoch != NO_EPOCH:
            hello.epoch.CopyFrom(to_proto(epoch, state_pb2.Epoch))
            hello.is_new = False
        return hello

    async def _take(self, call: Any, message: state_pb2.Assignment) -> None:
        """Run what is assigned now, end what is not, and report both."""
        assignment = from_proto(message, Assignment)
        if assignment.version < self.version:
            return
        is_restored = self.version[0].generation < assignment.epoch.generation
        self.version = assignment.version
        self.pushes += 1
        wanted = {task.task_id: task for task in assignment.tasks if not task.stop}
        told = {task.task_id for task in assignment.tasks}
        # As on a real node: what a restored store does not know goes on as an orphan.
        self.ended += [
            task_id
            for task_id in self.tasks
            if task_id not in wanted and (task_id in told or not is_restored)
        ]
        self.tasks = wanted
        failing = {
            (entry.service, entry.service_revision)
            for entry in assignment.specs
            if entry.template.container.image.reference in self.failing_images
        }
        self._failed = {
            task_id
            for task_id, task in wanted.items()
            if (task.slot.service_key, task.service_revision) in failing
        }
        stopped = [task.task_id for task in assignment.tasks if task.stop]
        reports = self._reports(is_complete=False)
        reports.attempts.extend(
            _report(task_id, AttemptState.STOPPED, self.info) for task_id in stopped
        )
        await self._send(call, attempts=reports)

    def _reports(self, *, is_complete: bool) -> node_pb2.AttemptReports:
        states = dict.fromkeys(self.tasks, AttemptState.RUNNING)
        states |= dict.fromkeys(self._failed, AttemptState.FAILED)
        return node_pb2.AttemptReports(
            is_complete=is_complete,
            attempts=[_report(task_id, state, self.info) for task_id, state in states.items()],
        )

    async def _send(self, call: Any, **message: Any) -> None:
        await call.write(node_pb2.SessionRequest(cluster_id=self.cluster_id, **message))


def _report(task_id: TaskId, state: AttemptState, info: NodeInfo) -> state_pb2.AttemptReport:
    report = AttemptReport(task_id, 1, state, address=info.advertise_address)
    return to_proto(report, state_pb2.AttemptReport)


@contextlib.asynccontextmanager
async def running_nodes(
    infos: Sequence[NodeInfo],
    schedulers: Sequence[HostPort],
    *,
    channels_each: int = 1,
    tls: Tls | None = None,
) -> AsyncIterator[list[SimNode]]:
    """Run nodes until the block ends. Nodes share channels: a machine has only so many sockets.

    Args:
        infos: Who they say they are.
        schedulers: Where to begin.
        channels_each: Channels to each scheduler.
        tls: What all of them show; None: nothing.
    """
    channels: dict[tuple[HostPort, int], grpc.aio.Channel] = {}

    def channel_to(number: int) -> Callable[[HostPort], grpc.aio.Channel]:
        def find(address: HostPort) -> grpc.aio.Channel:
            key = (address, number % channels_each)
            if key not in channels:
                channels[key] = client_channel(address, tls)
            return channels[key]

        return find

    nodes = [SimNode(replace(info), schedulers) for info in infos]
    tasks = {
        asyncio.create_task(node.run(channel_to(number)), name=f"node {node.info.name}")
        for number, node in enumerate(nodes)
    }
    try:
        yield nodes
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for channel in channels.values():
            await channel.close()
