"""Connects the sans-IO gossip core to UDP, TCP and timers on a dedicated asyncio loop.

It reads the UDP socket until it is empty whenever it becomes readable, at a third of the cost of a
datagram transport; encrypts and decrypts everything (`sealing`); makes and answers the connections
that the core asks for; measures how late its own loop runs; and watches the next member's host
(`sockets`). The core is only called from this loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Final

from dray.clock import Clock, SystemClock
from dray.node.gossip.core.interface import (
    ArmTimer,
    DatagramReceived,
    EchoRepliesStopped,
    Effect,
    Event,
    GossipAddress,
    GossipCore,
    LoopLagged,
    OpenStream,
    SendDatagram,
    SendStreamResponse,
    StartTcpProbe,
    StreamReceived,
    TcpProbeConnected,
    TcpProbeFinished,
    TimerFired,
    TimerKey,
    WallClockRead,
)
from dray.node.gossip.core.members.echo_monitor import ECHO_INTERVAL_S, EchoMonitor
from dray.node.gossip.core.wire.binary import MalformedData
from dray.node.gossip.core.wire.encryption import SALT_BYTES, DecryptedMessage, GossipCipher
from dray.node.gossip.io import sockets
from dray.node.gossip.io.sockets import EchoSocket
from dray.node.system.signals import cancel_and_discard

DATAGRAMS_PER_READ_MAX: Final = 64  # datagrams read before the loop does other work
BACKLOG_MAX_S: Final = 1.0  # of reading without emptying the socket; probes have timed out by then
DISCARDED_DATAGRAMS_MAX: Final = 16_384  # at a time: more than the socket's buffer holds
ACCEPT_BATCH_MAX: Final = 16  # likewise, connections: a starved daemon has its datagrams, too
RECEIVED_BYTES_MAX: Final = 65_536
# Beyond this many at a time, a connect counts as unanswered.
OUTBOUND_CONNECTIONS_MAX: Final = 64
INBOUND_CONNECTIONS_MAX: Final = 64  # of peers at a time; further ones are closed at once
ACCEPT_RETRY_DELAY_S: Final = 1.0  # after the kernel has refused to hand over a connection
# Peers whose keys are remembered; beyond it the longest silent one is forgotten.
PEER_KEY_CACHE_SIZE: Final = 4_096
REQUEST_TIMEOUT_S: Final = 5.0  # a peer's request and its answer take at most this long
TICK_INTERVAL_S: Final = ECHO_INTERVAL_S
TICKS_PER_WALL_CLOCK_READ: Final = 600  # between reads of the wall clock, which may be stepped
LAG_THRESHOLD_S: Final = 0.04  # less lag than this is normal scheduling jitter


@dataclass(slots=True)
class TrafficCounters:
    """Traffic counters since the start.

    Attributes:
        sent_bytes: Of them, as UDP payload.
        received_bytes: Of them.
        undecryptable_dropped: Datagrams and messages that did not open: wrong key, another cluster,
            replay, junk.
        connections_opened: Made.
        connections_accepted: Connections of peers.
        max_loop_lag_s: Greatest lateness of the loop since it was last taken.
    """

    datagrams_sent: int = 0
    sent_bytes: int = 0
    datagrams_received: int = 0
    received_bytes: int = 0
    undecryptable_dropped: int = 0
    connections_opened: int = 0
    connections_accepted: int = 0
    max_loop_lag_s: float = 0.0

    def counter_values(self) -> dict[str, int]:
        """Return the counters by name; for metrics."""
        return {
            "datagrams_sent": self.datagrams_sent,
            "datagram_bytes_sent": self.sent_bytes,
            "datagrams_received": self.datagrams_received,
            "datagram_bytes_received": self.received_bytes,
            "sealed_dropped": self.undecryptable_dropped,
            "connections": self.connections_opened,
            "accepted": self.connections_accepted,
        }

    def take_max_loop_lag_s(self) -> float:
        """Return the greatest lateness since this was last asked."""
        lag_s, self.max_loop_lag_s = self.max_loop_lag_s, 0.0
        return lag_s


class GossipIoDriver:
    """Drives one core until `close`, and passes its notification effects to `tell`, in order."""

    def __init__(
        self,
        core: GossipCore,
        bound: socket.socket,
        tell: Callable[[Effect], None],
        sealer: GossipCipher | None = None,
        clock: Clock | None = None,
        adopt_transfer: sockets.TransferAdopter | None = None,
    ) -> None:
        """Take a bound UDP socket, and listen on its address by TCP as well.

        `sealer` None: nothing is sealed; only for loopback addresses, see `sockets.bind`.
        `clock`: its time of day orders the nodes' probes; None: the system's.

        Raises:
            Unavailable: The TCP port is taken.
        """
        host, port = bound.getsockname()[:2]
        self._tcp_listener = sockets.listen_tcp(GossipAddress(host, port))
        self.traffic = TrafficCounters()
        self._core = core
        self._udp_socket = bound
        self._on_notification = tell
        self._cipher = sealer
        self._adopt_transfer = adopt_transfer
        self._clock = clock or SystemClock()
        self._loop = asyncio.get_running_loop()
        self._timers: dict[TimerKey, asyncio.TimerHandle] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._inbound_connection_count = 0
        self._responses_by_stream_id: dict[int, bytes] = {}
        self._primary_key_ids_by_peer: OrderedDict[GossipAddress, int] = OrderedDict()
        self._is_closed = False
        self._backlog_since_s: float | None = None
        self._echo_socket = EchoSocket(host)
        self._echo_monitor = EchoMonitor(self._echo_socket)
        self._tick_timer: asyncio.TimerHandle | None = None
        self._loop.add_reader(bound, self._read_datagrams)
        self._start_accepting()
        self._apply_effects(core.start(self._loop.time()))
        self._tick_count = 0
        self._read_wall_clock()
        self._arm_tick()

    def handle(self, event: Event) -> None:
        """Give the core an event and carry out what it asks for."""
        if not self._is_closed:
            self._apply_effects(self._core.handle(event, self._loop.time()))

    async def close(self) -> None:
        """Stop without notifying peers (`LeaveCluster` does that). Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        self._loop.remove_reader(self._udp_socket)
        self._udp_socket.close()
        self._echo_socket.close()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._loop.remove_reader(self._tcp_listener)
        self._tcp_listener.close()
        await cancel_and_discard(*self._tasks)

    # ---- datagrams and timers

    def _read_datagrams(self) -> None:
        since_s, self._backlog_since_s = self._backlog_since_s or self._loop.time(), None
        for _ in range(DATAGRAMS_PER_READ_MAX):
            try:
                data, source = self._udp_socket.recvfrom(RECEIVED_BYTES_MAX)
            except OSError:  # empty, or an ICMP error about an earlier datagram
                return
            self.traffic.datagrams_received += 1
            self.traffic.received_bytes += len(data)
            decrypted = self._decrypt(data)
            if decrypted is not None:
                peer = GossipAddress(source[0], source[1])
                self._remember_peer_key(peer, decrypted)
                self.handle(DatagramReceived(peer, decrypted.plaintext))
        try:
            self._udp_socket.recv(1, socket.MSG_PEEK)
        except OSError:  # no datagram is waiting
            return
        if (lag_s := self._loop.time() - since_s) < BACKLOG_MAX_S:
            self._backlog_since_s = since_s
        else:
            self._discard_backlog(lag_s)

    def _discard_backlog(self, lag_s: float) -> None:
        """Drop the waiting datagrams; anti-entropy brings their updates.

        A node that responds to every probe too late is suspected, which brings it more probes, so
        it would never catch up. The lag suspends its own verdicts, since responses are lost too.
        """
        with contextlib.suppress(OSError):  # no datagram is waiting
            for _ in range(DISCARDED_DATAGRAMS_MAX):
                self._udp_socket.recv(1)
        self.handle(LoopLagged(lag_s))

    def _apply_effects(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, SendDatagram):
                self._send_datagram(effect)
            elif isinstance(effect, ArmTimer):
                earlier = self._timers.pop(effect.key, None)
                if earlier is not None:
                    earlier.cancel()
                self._timers[effect.key] = self._loop.call_at(
                    effect.at_s, self._on_timer_fired, effect
                )
            elif isinstance(effect, StartTcpProbe):
                self._spawn_outbound_request(self._run_tcp_probe(effect))
            elif isinstance(effect, OpenStream):
                self._spawn_outbound_request(self._run_stream_request(effect))
            elif isinstance(effect, SendStreamResponse):
                self._responses_by_stream_id[effect.stream_id] = effect.data
            else:
                self._on_notification(effect)

    def _send_datagram(self, effect: SendDatagram) -> None:
        data = self._encrypt(effect.data, self._primary_key_ids_by_peer.get(effect.destination))
        self.traffic.datagrams_sent += 1
        self.traffic.sent_bytes += len(data)
        with contextlib.suppress(OSError):  # not sent is lost
            self._udp_socket.sendto(data, (effect.destination.host, effect.destination.port))

    def _on_timer_fired(self, armed: ArmTimer) -> None:
        del self._timers[armed.key]
        lateness_s = max(0.0, self._loop.time() - armed.at_s)
        self.handle(TimerFired(armed.key, armed.generation, lateness_s))

    def _arm_tick(self) -> None:
        due_s = self._loop.time() + TICK_INTERVAL_S
        self._tick_timer = self._loop.call_at(due_s, self._on_tick, due_s)

    def _on_tick(self, due_s: float) -> None:
        lag_s = self._loop.time() - due_s
        self.traffic.max_loop_lag_s = max(self.traffic.max_loop_lag_s, lag_s)
        if lag_s > LAG_THRESHOLD_S:
            self.handle(LoopLagged(lag_s))
        if (silent := self._echo_monitor.send_next_echo(self._core.ring_successor())) is not None:
            self.handle(EchoRepliesStopped(silent))
        self._tick_count += 1
        if self._tick_count % TICKS_PER_WALL_CLOCK_READ == 0:
            self._read_wall_clock()
        self._arm_tick()

    def _read_wall_clock(self) -> None:
        self.handle(WallClockRead(self._clock.unix_s()))

    # ---- connections

    def _spawn_task(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _spawn_outbound_request(self, work: Coroutine[None, None, None]) -> None:
        if len(self._tasks) - self._inbound_connection_count > OUTBOUND_CONNECTIONS_MAX:
            work.close()
            return
        self.traffic.connections_opened += 1
        self._spawn_task(work)

    async def _run_tcp_probe(self, effect: StartTcpProbe) -> None:
        encrypted = self._encrypt(
            effect.data, self._primary_key_ids_by_peer.get(effect.destination)
        )
        reach, answer = await sockets.send_tcp_request(
            effect.destination,
            encrypted,
            effect.timeout_s,
            self._udp_socket.getsockname()[0],
            on_connected=lambda: self.handle(TcpProbeConnected(effect.target)),
        )
        decrypted = self._decrypt(answer) if answer else None
        self.handle(
            TcpProbeFinished(effect.target, reach, decrypted.plaintext if decrypted else b"")
        )

    async def _run_stream_request(self, effect: OpenStream) -> None:
        encrypted = self._encrypt(
            effect.data, self._primary_key_ids_by_peer.get(effect.destination)
        )
        _, answer = await sockets.send_tcp_request(
            effect.destination, encrypted, effect.timeout_s, self._udp_socket.getsockname()[0]
        )
        decrypted = self._decrypt(answer) if answer else None
        if decrypted is not None:
            self.handle(StreamReceived(effect.destination, effect.stream_id, decrypted.plaintext))

    def _accept_connections(self) -> None:
        """Take peers' connections. asyncio's server would leak one that comes while it closes."""
        for _ in range(ACCEPT_BATCH_MAX):
            try:
                connection, source = self._tcp_listener.accept()
            except BlockingIOError, ConnectionAbortedError:  # none is waiting any more
                return
            except OSError:  # out of files or memory; the socket stays readable
                self._loop.remove_reader(self._tcp_listener)
                self._loop.call_later(ACCEPT_RETRY_DELAY_S, self._start_accepting)
                return
            if self._inbound_connection_count >= INBOUND_CONNECTIONS_MAX:
                connection.close()
                continue
            self._inbound_connection_count += 1
            self.traffic.connections_accepted += 1
            peer = GossipAddress(source[0], source[1])
            task = self._spawn_task(
                self._serve_request(-self.traffic.connections_accepted, peer, connection)
            )
            task.add_done_callback(functools.partial(self._on_request_done, connection))

    def _start_accepting(self) -> None:
        if not self._is_closed:
            self._loop.add_reader(self._tcp_listener, self._accept_connections)

    def _on_request_done(self, connection: socket.socket, _: asyncio.Task[None]) -> None:
        """End a peer's connection: also that of a task which was cancelled before it began."""
        self._inbound_connection_count -= 1
        connection.close()

    async def _serve_request(
        self, stream_id: int, peer: GossipAddress, connection: socket.socket
    ) -> None:
        connection.setblocking(False)
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                data = await sockets.read_message(connection, self._adopt_transfer)
                decrypted = self._decrypt(data) if data is not None else None
                if decrypted is None:
                    return
                self.handle(StreamReceived(peer, stream_id, decrypted.plaintext))
                answer = self._responses_by_stream_id.pop(stream_id, None)
                if answer is not None:
                    await sockets.write_message(
                        connection, self._encrypt(answer, decrypted.sender_primary_key_id)
                    )
        except OSError, TimeoutError:
            pass  # the peer went away: it will ask again

    # ---- encryption

    def _encrypt(self, plain: bytes, key_id: int | None) -> bytes:
        if self._cipher is None:
            return plain
        return self._cipher.encrypt(plain, os.urandom(SALT_BYTES), key_id)

    def _decrypt(self, data: bytes) -> DecryptedMessage | None:
        if self._cipher is None:
            return DecryptedMessage(data, 0)
        decrypted = self._cipher.decrypt(data)
        if isinstance(decrypted, MalformedData):
            self.traffic.undecryptable_dropped += 1
            return None
        return decrypted

    def _remember_peer_key(self, peer: GossipAddress, decrypted: DecryptedMessage) -> None:
        """Remember a peer's primary key, which it can certainly decrypt with."""
        while (
            peer not in self._primary_key_ids_by_peer
            and len(self._primary_key_ids_by_peer) >= PEER_KEY_CACHE_SIZE
        ):
            self._primary_key_ids_by_peer.popitem(last=False)
        self._primary_key_ids_by_peer[peer] = decrypted.sender_primary_key_id
        self._primary_key_ids_by_peer.move_to_end(peer)
