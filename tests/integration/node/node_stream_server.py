"""Serves the leader's node streams over real gRPC channels."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, node_pb2_grpc, state_pb2
from dray.clock import SystemClock
from dray.convert import to_proto
from dray.daemon.log import get_logger
from dray.errors import NotFound
from dray.model import ClusterRecord, ContentKind, ContentRef, Epoch, StoreRevision, WitnessEvidence
from dray.names import NodeId, SchedulerId, id_bytes
from dray.scheduler.nodes.service import NodeService, SchedulerIdentity
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.state.core.interfaces import LeaderInfo, LeaderState
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import ContentRecord
from dray.scheduler.store.interface import Committed, Delete, Put, Txn
from dray.scheduler.store.mirror import StoreCache
from dray.tls import client_channel, server
from dray.wire_versions import WIRE_MINOR
from tests.support.builders import CLUSTER_ID, an_id, an_info
from tests.support.fakes.store import MemoryData, MemoryStore

EPOCH = Epoch(1, 2)
ANSWER_S = 10.0
OTHER_LEADER = LeaderInfo(SchedulerId(an_id(9)), Epoch(1, 7), HostPort("127.0.0.9", 7400))
SECRET = ContentRef(ContentKind.SECRET, "key", "shop_key", b"d" * 32, 5)


class Cluster:
    """One scheduler's side: a store in memory, its mirror, and the service for nodes."""

    def __init__(self) -> None:
        clock, log = SystemClock(), get_logger(__name__)
        self.store = MemoryStore(MemoryData(clock.monotonic_s))
        self.mirror = StoreCache(self.store, clock=clock, rng=random.Random(1), log=log)
        self.heard: list[tuple[WitnessEvidence, Epoch]] = []
        self.service = NodeService(
            SchedulerIdentity(SchedulerId(an_id(8)), "0.1.0"),
            store=self.store,
            snapshot=lambda: self.mirror.snapshot,
            wait_revision=self.mirror.wait_revision,
            leadership=self,
            read_content=self.read_content,
            note_leader=lambda *heard: self.heard.append(heard),
            random_bits=random.Random(2).getrandbits,
            clock=clock,
            log=log,
        )

    def leader(self) -> LeaderInfo | None:
        """Return another scheduler while this one does not lead."""
        return None if self.service.streams else OTHER_LEADER

    def leader_state(self) -> LeaderState | None:
        """Return nothing: nobody asks here."""
        return None

    async def wait_for_state_change(self, after: LeaderState | None) -> LeaderState | None:
        """Return nothing: nobody asks here."""
        return after

    async def remove_orphans(self, node_id: NodeId, task_ids: tuple[Any, ...]) -> None:
        """Do nothing: nobody asks here."""

    async def read_content(self, project: str, ref: ContentRef) -> ContentRecord:
        """Return the one secret that there is."""
        if (project, ref) != ("shop", SECRET):
            raise NotFound(f"no content {ref.key}")
        return ContentRecord(ref, b"hello", b"salt")

    async def write(self, *puts: Put | Delete) -> StoreRevision:
        """Commit, and wait until the mirror shows it."""
        outcome = await self.store.commit(Txn((), puts))
        assert isinstance(outcome, Committed)
        await self.mirror.wait_revision(outcome.revision)
        return outcome.revision

    @property
    def streams(self) -> NodeStreams:
        """The streams of the term."""
        assert self.service.streams is not None
        return self.service.streams


class Node:
    """A node's side of one stream."""

    def __init__(self, stub: Any, number: int, life: int = 1, cluster_id: str = CLUSTER_ID) -> None:
        self.number, self.life, self.cluster_id = number, life, cluster_id
        self.call = stub.Session()

    async def send(self, **message: Any) -> None:
        """Send one message."""
        await self.call.write(
            node_pb2.SessionRequest(cluster_id=id_bytes(self.cluster_id), **message)
        )

    async def hello(self, **changes: Any) -> Any:
        """Say Hello; return the answer."""
        info = replace(an_info(self.number, life=self.life))
        said = node_pb2.Hello(
            node=to_proto(info, state_pb2.NodeInfo), wire_minor=WIRE_MINOR, is_new=True
        )
        for name, value in changes.items():
            getattr(said, name).CopyFrom(value)
        await self.send(hello=said)
        return await self.read()

    async def read(self) -> Any:
        """Return the next message."""
        async with asyncio.timeout(ANSWER_S):
            return await self.call.read()

    async def read_kind(self, kind: str) -> Any:
        """Return the next message, which is of that kind."""
        message = await self.read()
        assert message.WhichOneof("message") == kind, message
        return getattr(message, kind)


@contextlib.asynccontextmanager
async def listening() -> AsyncIterator[tuple[Cluster, HostPort]]:
    """Run a scheduler that does not lead yet, on a port of its own."""
    cluster = Cluster()
    await cluster.store.commit(Txn((), (Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),)))
    bound = server(HostPort("127.0.0.1", 0), None)
    node_pb2_grpc.add_NodeServiceServicer_to_server(cluster.service, bound.server)
    mirroring = asyncio.create_task(cluster.mirror.run())
    await bound.server.start()
    try:
        async with asyncio.timeout(ANSWER_S):
            await cluster.mirror.wait_revision(StoreRevision(2))
        yield cluster, bound.address
    finally:
        cluster.service.end_term()
        await bound.server.stop(None)
        mirroring.cancel()
        await asyncio.wait({mirroring})


@contextlib.asynccontextmanager
async def term(cluster: Cluster) -> AsyncIterator[None]:
    """Let a scheduler lead until the block ends."""
    running = asyncio.create_task(cluster.service.run(cluster.service.begin_term(EPOCH)))
    try:
        yield
    finally:
        running.cancel()
        await asyncio.wait({running})


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[tuple[Cluster, Any]]:
    """Run a scheduler that does not lead yet, and a channel to it."""
    async with listening() as (cluster, address), client_channel(address, None) as channel:
        yield cluster, node_pb2_grpc.NodeServiceStub(channel)


@contextlib.asynccontextmanager
async def leading() -> AsyncIterator[tuple[Cluster, Any]]:
    """Run a scheduler that leads, and a channel to it."""
    async with serving() as (cluster, stub), term(cluster):
        yield cluster, stub
