"""Connects the relays and transports of nodes to a leader."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
from collections import Counter
from types import SimpleNamespace

import pytest

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, node_pb2_grpc
from dray.clock import SystemClock
from dray.convert import to_proto
from dray.daemon.log import get_logger
from dray.node.gossip.io.sockets import read_message
from dray.node.session.relays import RelayServer
from dray.node.session.stream import SessionSettings
from dray.node.system.signals import cancel_and_discard
from dray.node.transfer import channel as channels
from dray.node.transfer import transport as transports
from dray.node.transfer.transport import Transport
from dray.scheduler.nodes.relays import NodeRelay, NodeRelayBroker
from dray.scheduler.state.transfers import Transfers
from dray.tls import server
from tests.support.builders import CLUSTER_ID, node_id

DATA = os.urandom(400_000)


class Path:
    """The way to a node's gossip port, which can break or damage connections.

    Attributes:
        cut_after_bytes: Each connection breaks when the source has sent that much.
        is_damaging: Instead, only the first one gets a wrong byte there.
    """

    def __init__(self, transport):
        self.transport = transport
        self.cut_after_bytes = float("inf")
        self.is_damaging = False
        self.connections = 0
        self.carried = bytearray()
        self.tasks = []

    @contextlib.asynccontextmanager
    async def listen(self):
        """Yield its port."""

        def accept(*streams):
            self.tasks.append(asyncio.create_task(self._forward(*streams)))

        async with await asyncio.start_server(accept, "127.0.0.1", 0) as listener:
            try:
                yield listener.sockets[0].getsockname()[1]
            finally:
                await cancel_and_discard(*self.tasks)

    async def _forward(self, reader, writer):
        self.connections += 1
        if not self.cut_after_bytes:
            writer.transport.abort()
            return
        near, far = socket.socketpair()
        far.setblocking(False)
        with contextlib.ExitStack() as stack:
            stack.callback(writer.transport.abort)
            stack.enter_context(far)
            inner_reader, inner_writer = await asyncio.open_connection(sock=near)
            stack.callback(inner_writer.transport.abort)
            copies = [
                asyncio.create_task(self._copy(reader, inner_writer, self.cut_after_bytes)),
                asyncio.create_task(self._copy(inner_reader, writer, float("inf"))),
            ]
            try:
                await read_message(far, self.transport.adopt)
                far.close()
                await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
            finally:
                await cancel_and_discard(*copies)

    async def _copy(self, reader, writer, left_bytes):
        while data := await reader.read(8_192):
            if (left_bytes := left_bytes - len(data)) < 0:
                if not self.is_damaging:
                    return
                data, left_bytes = data[:-1] + bytes([data[-1] ^ 1]), float("inf")
                self.cut_after_bytes = left_bytes
            self.carried += data
            writer.write(data)
            await writer.drain()


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch):
    """Make `DATA` several windows. `Path` hands over Unix sockets, which have no TCP options."""
    monkeypatch.setattr(channels, "PIECE_BYTES_MAX", 16_384)
    monkeypatch.setattr(channels, "WINDOW_BYTES", 131_072)
    monkeypatch.setattr(transports, "_configure", lambda sock: sock.setblocking(False))
    monkeypatch.setattr(transports, "RECONNECT_INTERVAL_S", 0.0)


@contextlib.asynccontextmanager
async def cluster(monkeypatch):
    """Run a leader and two nodes; the first sends `DATA`, and the second stores it."""
    clock, servers, infos = SystemClock(), {}, {}
    rig = SimpleNamespace(infos=infos, stored=[], relayed=Counter(), servers=servers)
    streams = SimpleNamespace(
        node_name_of=lambda node: infos[node].name,
        open_relay=lambda node, request: servers[node].open(
            to_proto(request, node_pb2.OpenRelay), bound.address
        ),
        observations=SimpleNamespace(incarnation_of=lambda _: 1),
    )
    broker = NodeRelayBroker(lambda: streams, random_bits=secrets.randbits, clock=clock)
    rig.relays = broker
    rig.transfers = Transfers(broker, infos.get, secrets.token_bytes, clock)
    write = NodeRelay._write

    async def count(relay, response):
        rig.relayed["bytes"] += len(response.archive)
        await write(relay, response)

    monkeypatch.setattr(NodeRelay, "_write", count)

    class Service(node_pb2_grpc.NodeServiceServicer):
        async def Relay(self, _, context):
            await broker.claim((await context.read()).hello).serve(context)

    async def store(relay, _):
        rig.stored.append(b"".join([piece async for piece in relay.receive_archive()]))

    bound = server(HostPort("127.0.0.1", 0), None)
    node_pb2_grpc.add_NodeServiceServicer_to_server(Service(), bound.server)
    await bound.server.start()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(bound.server.stop, None)
        for number in (1, 2):
            node, transport = node_id(number), Transport("127.0.0.1", clock)
            rig.path = Path(transport)
            infos[node] = SimpleNamespace(
                name=f"n{number}",
                advertise_address="127.0.0.1",
                gossip_port=await stack.enter_async_context(rig.path.listen()),
            )
            identity = SimpleNamespace(cluster_id=CLUSTER_ID, node_id=node, life=1)
            settings = SessionSettings((bound.address,))
            servers[node] = RelayServer(settings, identity, transport, clock, get_logger("node"))
            servers[node].handlers = {
                "save_image": lambda relay, _: relay.send_in_chunks(DATA),
                "load_image": store,
            }
            stack.push_async_callback(cancel_and_discard, asyncio.create_task(servers[node].run()))
        yield rig
