"""Forwards DNS queries for names outside the cluster to the host's name servers.

- Identical questions are sent once, however many clients wait. That also bounds a forwarding
  loop: a query that returns to us waits for itself and times out.
- Servers are tried in resolv.conf order. The next one is queried when one fails or has not
  responded within `NEXT_SERVER_DELAY_S`; earlier ones may still respond. An unresponsive server is
  tried last for a while.
- Each question has its own socket, and so its own port, and a random id; responses that do not
  match are dropped. A truncated response is retried over TCP.
- A server that forwards to this node is detected by a random probe name (`is_loop_probe`) and
  skipped.
- If all servers fail, a recently expired response is served; otherwise SERVFAIL.
- A plain container's queries go to Docker's resolver in its network namespace, which knows its
  other networks and its own name servers. They are not cached: containers change addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import random
import socket
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from dray.addresses import HostPort
from dray.clock import Clock
from dray.node.dns.core.config import UPSTREAM_TIMEOUT_S
from dray.node.dns.core.names import ZONE_LABELS, Labels
from dray.node.dns.core.resolv_conf import DNS_PORT, DOCKER_RESOLVER, DOCKER_RESOLVER_CLIENT
from dray.node.dns.core.upstream import (
    RejectionReason,
    UpstreamCache,
    UpstreamQuestion,
    UpstreamResponse,
    adapt_response,
    build_servfail_response,
    encode_upstream_query,
    to_upstream_question,
    validate_response,
)
from dray.node.dns.core.wire import TCP_BYTES_MAX, Query
from dray.node.system.netns import enter_netns
from dray.node.system.signals import cancel_and_discard

NEXT_SERVER_DELAY_S: Final = 0.4  # after which the next server is asked as well
TIMEOUT_WITH_STALE_S: Final = 1.0  # timeout when a stale response is available
STALE_TTL_S: Final = 1
ATTEMPTS_MAX: Final = 6  # of one question, over all servers
MISMATCHED_RESPONSES_MAX: Final = 16  # mismatched responses read per attempt
INFLIGHT_QUESTIONS_MAX: Final = 512  # asked at once
PENDING_PER_CLIENT_MAX: Final = 256  # of one client at once: a crawler asks for A and AAAA together
PENDING_PER_QUESTION_MAX: Final = 256  # clients that wait for one question
UNRESPONSIVE_SERVER_PENALTY_S: Final = 10.0  # how long an unresponsive server is tried last
RECEIVED_BYTES_MAX: Final = 65_535
_LOOP_PROBE_LABEL: Final = "_loop"
_TXT_TYPE: Final = 16

_LENGTH_PREFIX: Final = struct.Struct("!H")


@dataclass(frozen=True, slots=True)
class PendingQuery:
    """A query that waits for an answer from upstream.

    Attributes:
        client_address: Address of who asks.
    """

    client_address: str
    query: Query
    size_bytes_max: int
    send_response: Callable[[bytes], None]


@dataclass(slots=True)
class _UpstreamServer:
    """The state of an upstream server.

    Attributes:
        address: Where it is.
        demoted_until_s: Until when it is asked last, monotonic.
        is_forwarding_loop: It forwards to this node.
    """

    address: HostPort
    demoted_until_s: float = 0.0
    is_forwarding_loop: bool = False


@dataclass(slots=True)
class _ForwarderCounters:
    asked: int = 0
    failed: int = 0
    refused: int = 0
    forged: int = 0


@dataclass(slots=True)
class _PendingQueries:
    """The pending queries, by question and by client."""

    by_question: dict[UpstreamQuestion, list[PendingQuery]] = field(default_factory=dict)
    by_client: Counter[str] = field(default_factory=Counter)


def is_loop_probe(labels: Labels) -> bool:
    """Return whether a name is one of the forwarder's loop detection probes."""
    return len(labels) == len(ZONE_LABELS) + 2 and labels[1:] == (_LOOP_PROBE_LABEL, *ZONE_LABELS)


class Forwarder:
    """Queries the upstream servers. Runs on one event loop, with its tasks in a task group."""

    def __init__(
        self,
        group: asyncio.TaskGroup,
        clock: Clock,
        rng: random.Random,
        deadline_s: float = UPSTREAM_TIMEOUT_S,
        netns: str = "",
    ) -> None:
        """Forward nothing until `set_servers`.

        Args:
            group: Runs what is under way; when it ends, so does that.
            rng: Draws ids, from a source that others cannot guess.
            deadline_s: How long a question may wait, over all servers.
            netns: The path of a network namespace, to ask Docker's resolver there instead.
        """
        self._netns = netns
        self._timeout_s = deadline_s
        self._task_group = group
        self._clock = clock
        self._rng = rng
        self._servers = [_UpstreamServer(HostPort(DOCKER_RESOLVER, DNS_PORT))] if netns else []
        self._pending = _PendingQueries()
        self._cache = UpstreamCache()
        self._rotation_counter = itertools.count()
        self._servers_by_probe_token: dict[str, _UpstreamServer] = {}
        self.counts = _ForwarderCounters()

    def copy_into(self, netns: str) -> Forwarder:
        """Return a forwarder that asks Docker's resolver in a network namespace."""
        return Forwarder(self._task_group, self._clock, self._rng, self._timeout_s, netns)

    # ---- servers

    def set_servers(self, servers: tuple[HostPort, ...]) -> None:
        """Set the servers to ask, in order, and find out which of them forward to this node."""
        if [server.address for server in self._servers] != list(servers):
            self._servers = [_UpstreamServer(address) for address in servers]
            self._cache.clear()
        self._servers_by_probe_token = {
            f"{self._rng.getrandbits(64):016x}": upstream for upstream in self._servers
        }
        for token, server in self._servers_by_probe_token.items():
            labels = (token, _LOOP_PROBE_LABEL, *ZONE_LABELS)
            self._task_group.create_task(
                self._query_server(server, UpstreamQuestion(labels, _TXT_TYPE))
            )

    def record_loop_probe(self, labels: Labels) -> None:
        """Note that a loop probe has arrived here."""
        server = self._servers_by_probe_token.get(labels[0])
        if server is not None:
            server.is_forwarding_loop = True

    def looping_servers(self) -> tuple[HostPort, ...]:
        """Return the servers that forward to this node and so are not asked."""
        return tuple(server.address for server in self._servers if server.is_forwarding_loop)

    def usable_servers(self) -> tuple[HostPort, ...]:
        """Return the servers that are asked."""
        return tuple(server.address for server in self._servers if not server.is_forwarding_loop)

    # ---- asking

    @property
    def has_pending_queries(self) -> bool:
        """Whether any query is pending."""
        return bool(self._pending.by_question)

    def get_cached_response(self, query: Query, size_bytes_max: int) -> bytes | None:
        """Return the cached response to a query, or None."""
        cached = self._cache.get(to_upstream_question(query), self._clock.monotonic_s())
        if cached is None:
            return None
        return adapt_response(
            cached[0], query, cached[1], size_bytes_max, next(self._rotation_counter)
        )

    def submit(self, waiter: PendingQuery) -> None:
        """Forward a query; `waiter.send_response` is called once, with the response or SERVFAIL."""
        question = to_upstream_question(waiter.query)
        waiters = self._pending.by_question.get(question)
        if any(_is_retransmission(waiter, other) for other in waiters or ()):
            return
        is_full = (
            len(self._pending.by_question) >= INFLIGHT_QUESTIONS_MAX
            if waiters is None
            else (len(waiters) >= PENDING_PER_QUESTION_MAX)
        )
        if is_full or self._pending.by_client[waiter.client_address] >= PENDING_PER_CLIENT_MAX:
            self.counts.refused += 1
            waiter.send_response(build_servfail_response(waiter.query, waiter.size_bytes_max))
            return
        self._pending.by_client[waiter.client_address] += 1
        if waiters is not None:
            waiters.append(waiter)
            return
        self._pending.by_question[question] = [waiter]
        self._task_group.create_task(self._resolve_and_reply(question))

    async def look_up(self, question: UpstreamQuestion) -> tuple[UpstreamResponse | None, bool]:
        """Return the response to a question, or None; and whether it came from the cache."""
        now_s = self._clock.monotonic_s()
        cached = self._cache.get(question, now_s)
        if cached is not None:
            return cached[0], True
        stale = self._cache.get_stale(question, now_s)
        self.counts.asked += 1
        response = await self._query_upstreams(
            question, TIMEOUT_WITH_STALE_S if stale is not None else self._timeout_s
        )
        if response is not None and not self._netns:
            self._cache.put(question, response, self._clock.monotonic_s())
        if response is None or response.is_failure:
            self.counts.failed += 1
            response = response if stale is None else dataclasses.replace(stale, ttl_s=STALE_TTL_S)
        return response, False

    async def _resolve_and_reply(self, question: UpstreamQuestion) -> None:
        """Resolve a question, and respond to every client that is waiting for it by then."""
        try:
            response, _ = await self.look_up(question)
        finally:
            waiters = self._pending.by_question.pop(question)
            for waiter in waiters:
                self._pending.by_client[waiter.client_address] -= 1
                if not self._pending.by_client[waiter.client_address]:
                    del self._pending.by_client[waiter.client_address]
        for waiter in waiters:
            if response is None:
                waiter.send_response(build_servfail_response(waiter.query, waiter.size_bytes_max))
            else:
                size, turn = waiter.size_bytes_max, next(self._rotation_counter)
                waiter.send_response(
                    adapt_response(response, waiter.query, response.ttl_s, size, turn)
                )

    async def _query_upstreams(
        self, question: UpstreamQuestion, deadline_s: float
    ) -> UpstreamResponse | None:
        """Return the first successful response, else an error response, else None."""
        ends_at_s = self._clock.monotonic_s() + deadline_s
        attempts = self._iter_attempts()
        running: set[asyncio.Task[UpstreamResponse | None]] = set()
        failed: UpstreamResponse | None = None
        try:
            while (remaining_s := ends_at_s - self._clock.monotonic_s()) > 0:
                server = next(attempts, None)
                if server is not None:
                    ask = self._query_server(server, question)
                    running.add(asyncio.create_task(ask))
                elif not running:
                    break
                step_s = remaining_s if server is None else min(NEXT_SERVER_DELAY_S, remaining_s)
                done, running = await asyncio.wait(
                    running, timeout=step_s, return_when=asyncio.FIRST_COMPLETED
                )
                for response in [task.result() for task in done]:
                    if response is not None and not response.is_failure:
                        return response
                    failed = response or failed
            return failed
        finally:
            await cancel_and_discard(*running)

    def _iter_attempts(self) -> Iterator[_UpstreamServer]:
        """Yield the servers to ask, in order; those that did not answer lately come last."""
        now_s = self._clock.monotonic_s()
        servers = [server for server in self._servers if not server.is_forwarding_loop]
        servers.sort(key=lambda server: server.demoted_until_s > now_s)
        for at in range(ATTEMPTS_MAX if servers else 0):
            yield servers[at % len(servers)]

    async def _query_server(
        self, server: _UpstreamServer, question: UpstreamQuestion
    ) -> UpstreamResponse | None:
        """Query one server, retrying over TCP if needed. Return None without a response."""
        message_id = self._rng.getrandbits(16)
        start_s = self._clock.monotonic_s()
        data = encode_upstream_query(question, message_id)
        try:
            async with asyncio.timeout(self._timeout_s):
                response = await self._query_udp(server.address, question, message_id, data)
                if response is RejectionReason.TRUNCATED:
                    response = await self._query_tcp(server.address, question, message_id, data)
        except TimeoutError:
            response = None
        except asyncio.CancelledError:
            # Another server won, or time ran out. Demote this one only if it had enough time.
            now_s = self._clock.monotonic_s()
            if now_s - start_s >= NEXT_SERVER_DELAY_S:
                server.demoted_until_s = now_s + UNRESPONSIVE_SERVER_PENALTY_S
            raise
        except OSError:  # treated like a timeout
            response = None
        if isinstance(response, UpstreamResponse):
            server.demoted_until_s = 0.0
            return response
        server.demoted_until_s = self._clock.monotonic_s() + UNRESPONSIVE_SERVER_PENALTY_S
        return None

    async def _query_udp(
        self, address: HostPort, question: UpstreamQuestion, message_id: int, data: bytes
    ) -> UpstreamResponse | RejectionReason:
        loop = asyncio.get_running_loop()
        with _open_socket(address, socket.SOCK_DGRAM, self._netns) as sock:
            await loop.sock_connect(sock, (address.host, address.port))
            await loop.sock_sendall(sock, data)
            for _ in range(MISMATCHED_RESPONSES_MAX):
                answer = await loop.sock_recv(sock, RECEIVED_BYTES_MAX)
                response = validate_response(question, message_id, answer, str(address.host))
                if response is not RejectionReason.INVALID_OR_MISMATCHED:
                    return response
                self.counts.forged += 1
        return RejectionReason.INVALID_OR_MISMATCHED

    async def _query_tcp(
        self, address: HostPort, question: UpstreamQuestion, message_id: int, data: bytes
    ) -> UpstreamResponse | RejectionReason:
        loop = asyncio.get_running_loop()
        with _open_socket(address, socket.SOCK_STREAM, self._netns) as sock:
            await loop.sock_connect(sock, (address.host, address.port))
            await send_message(sock, data)
            answer = await receive_message(sock, TCP_BYTES_MAX)
            return validate_response(question, message_id, answer, address.host)


def _is_retransmission(waiter: PendingQuery, other: PendingQuery) -> bool:
    """Return whether a query is a client's retransmission of a pending one."""
    same = (other.client_address, other.query.message_id, other.size_bytes_max)
    return same == (waiter.client_address, waiter.query.message_id, waiter.size_bytes_max)


@contextlib.contextmanager
def _open_socket(address: HostPort, kind: socket.SocketKind, netns: str) -> Iterator[socket.socket]:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with enter_netns(netns) if netns else contextlib.nullcontext():
        opened = socket.socket(family, kind | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    with opened:
        if netns:
            opened.bind((DOCKER_RESOLVER_CLIENT, 0))
        yield opened


async def receive_message(connection: socket.socket, size_bytes_max: int) -> bytes:
    """Return the next message of a connection.

    Raises:
        ConnectionError: It ended before, or the message is larger than allowed.
    """
    (size,) = _LENGTH_PREFIX.unpack(await _receive_exactly(connection, _LENGTH_PREFIX.size))
    if size > size_bytes_max:
        raise ConnectionAbortedError(f"a message of {size} bytes; the limit is {size_bytes_max}")
    return await _receive_exactly(connection, size)


async def send_message(connection: socket.socket, message: bytes) -> None:
    """Send a message.

    Raises:
        OSError: The connection failed.
    """
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(connection, _LENGTH_PREFIX.pack(len(message)) + message)


async def _receive_exactly(connection: socket.socket, size: int) -> bytes:
    loop = asyncio.get_running_loop()
    received = bytearray()
    while len(received) < size:
        part = await loop.sock_recv(connection, size - len(received))
        if not part:
            raise ConnectionResetError("the connection closed in the middle of a message")
        received += part
    return bytes(received)
