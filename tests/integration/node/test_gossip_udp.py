"""Cores find each other, and the dead, over real sockets and a real clock."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import random
import socket
from collections import Counter
from collections.abc import AsyncIterator

import pytest

from dray.errors import InvalidRequest, Unavailable
from dray.model import FactKey, FactView, GossipKey, MemberState, ReachKind
from dray.node.gossip.core.config import NodeIdentity, SwimParameters
from dray.node.gossip.core.interface import (
    Effect,
    GossipAddress,
    JoinCluster,
    LeaveCluster,
    MemberChanged,
    PublishFact,
)
from dray.node.gossip.core.members.echo_monitor import STABLE_AFTER_REPLIES
from dray.node.gossip.core.swim import SwimCore
from dray.node.gossip.core.wire.encryption import GossipCipher
from dray.node.gossip.io import sockets
from dray.node.gossip.io.driver import DATAGRAMS_PER_READ_MAX, GossipIoDriver
from dray.node.gossip.io.sockets import EchoSocket
from tests.lab.ports import free_port
from tests.lab.wait import until
from tests.simulation.gossip.cluster import CLUSTER_ID, node_id_of

LIMIT_S = 20.0
QUICK = SwimParameters(
    probe_period_s=0.2, suspicion_s=0.4, stalled_until_dead_s=2.0, stalled_check_interval_s=0.3
)
KEY = GossipKey(1, bytes(range(32)), primary=True)
OTHER_KEY = GossipKey(2, bytes(32), primary=True)


class Node:
    """A core with its driver, and what it told."""

    def __init__(
        self, name: str, seeds: tuple[GossipAddress, ...], keys: tuple[GossipKey, ...]
    ) -> None:
        sealer = GossipCipher(CLUSTER_ID, keys) if keys else None
        self.address = GossipAddress("127.0.0.1", free_port())
        bound = sockets.bind_udp(self.address, is_sealed=bool(keys))
        self.name = name
        identity = NodeIdentity(CLUSTER_ID, node_id_of(name), name, self.address, 1)
        self.core = SwimCore(identity, QUICK, random.Random(name))
        self.told: list[Effect] = []
        self.driver = GossipIoDriver(self.core, bound, self.told.append, sealer)
        self.driver.handle(JoinCluster(seeds))

    def view(self) -> FactView:
        """Return what it knows."""
        return self.core.view()

    def holds(self, name: str) -> MemberState | None:
        """Return what it holds another to be."""
        member = self.view().member(node_id_of(name))
        return member.state if member is not None else None


@contextlib.asynccontextmanager
async def three_nodes(*keys: GossipKey) -> AsyncIterator[list[Node]]:
    """Give three nodes that know each other; close them afterwards."""
    nodes = [Node("a", (), keys)]
    nodes += [Node(name, (nodes[0].address,), keys) for name in "bc"]
    try:
        await until(
            lambda: all(n.holds(name) is MemberState.ALIVE for n in nodes for name in "abc")
        )
        yield nodes
    finally:
        for node in nodes:
            await node.driver.close()


async def test_facts_and_deaths_spread_over_udp() -> None:
    """Three nodes share a fact; one whose daemon is gone is dead to the others, as refused."""
    async with three_nodes(KEY) as (a, b, c):
        key = FactKey(node_id_of("a"), "node:address")
        large = FactKey(node_id_of("a"), "node:large")
        a.driver.handle(PublishFact(key.name, b"here"))
        a.driver.handle(PublishFact(large.name, bytes(12_000)))
        await until(lambda: all(n.view().fact(k) is not None for n in (b, c) for k in (key, large)))
        await c.driver.close()
        await until(lambda: {a.holds("c"), b.holds("c")} == {MemberState.DEAD})
        states = [e.after.state for e in a.told if isinstance(e, MemberChanged)]
        assert states[-2:] == [MemberState.SUSPECT, MemberState.DEAD]
        member = a.view().member(node_id_of("c"))
        assert member is not None
        assert member.heard_reach is ReachKind.REFUSED
        assert a.driver.traffic.undecryptable_dropped == 0


@pytest.mark.parametrize(("backlog_max_s", "kept"), [(LIMIT_S, 100), (0.0, DATAGRAMS_PER_READ_MAX)])
async def test_queued_datagrams_are_discarded_only_when_older_than_the_backlog_limit(
    monkeypatch, backlog_max_s, kept
) -> None:
    """The node responds to what arrives afterwards."""
    monkeypatch.setattr("dray.node.gossip.io.driver.BACKLOG_MAX_S", backlog_max_s)
    async with contextlib.AsyncExitStack() as stack:
        node = Node("a", (), ())
        stack.push_async_callback(node.driver.close)
        with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
            for _ in range(100):
                sender.sendto(b"junk", (node.address.host, node.address.port))
        await until(lambda: node.core.counters.junk > 0)
        peer = Node("b", (node.address,), ())
        stack.push_async_callback(peer.driver.close)
        await until(lambda: peer.holds("a") is MemberState.ALIVE)
        assert node.core.counters.junk == kept


@pytest.mark.parametrize("steps", range(8))
async def test_a_connection_that_is_accepted_while_the_driver_closes_is_ended(steps: int) -> None:
    """Accepting takes several steps of the event loop; the driver may close after each of them."""
    node = Node("a", (), ())
    await sockets.send_tcp_request(node.address, b"junk", LIMIT_S)  # from now on it accepts
    with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as peer:
        peer.connect_ex((node.address.host, node.address.port))
        for _ in range(steps):
            await asyncio.sleep(0)
        await node.driver.close()
        async with asyncio.timeout(LIMIT_S):
            with contextlib.suppress(ConnectionResetError):  # it was still in the kernel's queue
                assert await asyncio.get_running_loop().sock_recv(peer, 1) == b""


async def test_accept_is_retried_after_emfile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Out of files, the driver pauses instead of spinning; the connection waits in the queue."""
    accept, refusals = socket.socket.accept, [OSError(errno.EMFILE, "too many open files")]

    def refuses_once(listening: socket.socket) -> object:
        if refusals:
            raise refusals.pop()
        return accept(listening)

    monkeypatch.setattr(socket.socket, "accept", refuses_once)
    node = Node("a", (), ())
    try:
        await sockets.send_tcp_request(node.address, b"junk", LIMIT_S)
        assert (refusals, node.driver.traffic.connections_accepted) == ([], 1)
    finally:
        await node.driver.close()


async def test_large_facts_are_pulled_by_tcp() -> None:
    """What is more than datagrams should carry comes by a stream, and so does a joiner's all."""
    async with three_nodes(KEY) as (a, b, _c):
        for index in range(3):
            a.driver.handle(PublishFact(f"node:{index}", bytes(10_000)))
        key = FactKey(node_id_of("a"), "node:2")
        await until(lambda: b.view().fact(key) is not None)
        late = Node("late", (b.address,), (KEY,))
        assert not late.core.is_synchronized()
        try:
            await until(lambda: late.view().fact(key) is not None)
            assert late.core.counters.pulls >= 1
            await until(late.core.is_synchronized)
            assert late.driver.traffic.connections_opened >= 1
        finally:
            await late.driver.close()


async def test_a_hung_daemon_is_marked_stalled_then_dead() -> None:
    """Its kernel accepts and nothing answers: STALLED to the others, and dead only much later."""
    async with three_nodes(KEY) as (a, b, c):
        host, port = c.address.host, c.address.port
        await c.driver.close()
        silent = socket.create_server((host, port), backlog=64)
        try:
            await until(lambda: {a.holds("c"), b.holds("c")} == {MemberState.STALLED})
            await until(lambda: {a.holds("c"), b.holds("c")} == {MemberState.DEAD})
        finally:
            silent.close()


async def test_a_leaving_node_is_marked_left_without_suspicion() -> None:
    """A node that leaves is LEFT to the others, without a suspicion."""
    async with three_nodes() as (a, b, c):
        c.driver.handle(LeaveCluster())
        await until(lambda: {a.holds("c"), b.holds("c")} == {MemberState.LEFT})
        assert a.holds("b") is MemberState.ALIVE


async def test_a_node_with_another_key_cannot_communicate() -> None:
    """A node with another key is heard by nobody, and hears nobody."""
    async with three_nodes(KEY) as (a, _b, _c):
        stranger = Node("stranger", (a.address,), (OTHER_KEY,))
        try:
            await until(lambda: a.driver.traffic.undecryptable_dropped > 2)
            assert a.holds("stranger") is None
            assert stranger.holds("a") is None
        finally:
            await stranger.driver.close()


async def test_a_tcp_connection_sending_junk_is_closed_without_a_response() -> None:
    """Whoever sends no sealed message gets no answer, a closed connection, and no room."""
    async with three_nodes(KEY) as (a, _b, _c):
        for data in (b"GET / HTTP/1.0\r\n\r\n", b"\xff\xff\xff\xff", b"\x00\x00\x00\x04junk"):
            reader, writer = await asyncio.open_connection(a.address.host, a.address.port)
            writer.write(data)
            writer.write_eof()
            with contextlib.suppress(ConnectionResetError):  # closed with the rest unread
                assert await reader.read() == b""
            writer.close()
        assert a.driver.traffic.undecryptable_dropped >= 1


async def test_unencrypted_gossip_is_limited_to_loopback() -> None:
    """Without a key an address that others can reach is refused before anything is bound."""
    for host in ("0.0.0.0", "192.0.2.1", "::"):  # noqa: S104 - refused
        with pytest.raises(InvalidRequest, match="not be encrypted"):
            sockets.bind_udp(GossipAddress(host, 0), is_sealed=False)


async def test_a_busy_address_is_a_retryable_error() -> None:
    """A port that another daemon has is an error that says so, and may be tried again."""
    bound = sockets.bind_udp(GossipAddress("127.0.0.1", 0), is_sealed=False)
    with pytest.raises(Unavailable, match="cannot bind"):
        sockets.bind_udp(GossipAddress("127.0.0.1", bound.getsockname()[1]), is_sealed=False)
    bound.close()


async def test_the_listen_backlog_holds_400_connections_while_the_loop_is_blocked() -> None:
    """Hundreds of witnesses' connects succeed while the loop does nothing: no silence, no death."""
    async with three_nodes(KEY) as (a, _b, _c):
        with contextlib.ExitStack() as stack:
            made = [stack.enter_context(socket.socket()) for _ in range(400)]
            for one in made:
                one.setblocking(False)
                one.connect_ex((a.address.host, a.address.port))
            assert all(one.getpeername()[1] == a.address.port for one in made)


async def test_a_connect_noticed_after_its_deadline_counts_as_accepted() -> None:
    """The kernel connected, and the deadline passed in the same moment: accepted."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        to = GossipAddress("127.0.0.1", listening.getsockname()[1])
        assert await sockets.send_tcp_request(to, b"x", 0.0) == (ReachKind.ACCEPTED, b"")


async def test_missing_icmp_replies_trigger_an_early_probe(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No loopback address can lose power, so the replies are played; it answers, and stays."""
    replies: Counter[int] = Counter()

    def has_answered(echoes: EchoSocket, _: str) -> bool:
        replies[id(echoes)] += 1
        return replies[id(echoes)] % (2 * STABLE_AFTER_REPLIES) <= STABLE_AFTER_REPLIES

    monkeypatch.setattr(EchoSocket, "has_new_reply", has_answered)
    async with three_nodes(KEY) as nodes:
        await until(lambda: all(node.core.counter_values()["hastened"] for node in nodes))
        await until(
            lambda: all(n.holds(name) is MemberState.ALIVE for n in nodes for name in "abc")
        )
