"""Serves DNS queries over UDP and TCP, using the pure logic in `core`.

Almost every query takes the fast path in `_drain_udp_batched`: receive, look up in the cache, send.
Cache misses (parsing, zone lookup, forwarding) are rate-limited per client, so a flood slows down
only its sender. Everything runs on one event loop, in the process that `child` runs.

The source address identifies the client: a container on this node (from `set_clients` or the node's
published endpoints), or the host. An unknown address in the node's subnet gets SERVFAIL for cluster
names, so that it retries. All other addresses are refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import random
import socket
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from dray.addresses import HostPort
from dray.clock import Clock, sleep_in_step
from dray.model import FactView
from dray.node.dns.batch import BATCH_DATAGRAMS_MAX, QUERY_BYTES_MAX, DatagramBatch
from dray.node.dns.core.cache import ResponseCache, ResponseTable
from dray.node.dns.core.config import ServerConfig, ServerCounts
from dray.node.dns.core.feed import ServiceUpdate
from dray.node.dns.core.names import strip_zone_suffix
from dray.node.dns.core.rate_limit import ClientRateLimiter
from dray.node.dns.core.resolver import (
    EncodedResponse,
    ForwardDecision,
    build_error_response,
    resolve,
)
from dray.node.dns.core.wire import (
    TCP_BYTES_MAX,
    MalformedQuery,
    Query,
    RCode,
    encode_header_only_error,
    max_udp_response_bytes,
    parse_query,
)
from dray.node.dns.core.zone import HOST_CLIENT, DnsClient, Zone, ZoneChange
from dray.node.dns.forward import (
    Forwarder,
    PendingQuery,
    is_loop_probe,
    receive_message,
    send_message,
)
from dray.node.dns.sockets import BoundSockets, bind_sockets

SHORT_LIVED_CACHE_TTL_S: Final = 1.0  # lifetime of short-lived cached responses
TCP_CONNECTIONS_MAX: Final = 256
TCP_CONNECTIONS_PER_CLIENT_MAX: Final = 16
TCP_IDLE_TIMEOUT_S: Final = 10.0
TCP_REPLY_TIMEOUT_S: Final = 10.0
DRAIN_TIMEOUT_S: Final = 5.0  # to drain pending queries; a little above the upstream timeout
DRAIN_POLL_INTERVAL_S: Final = 0.02
ACCEPT_RETRY_DELAY_S: Final = 0.1  # after running out of file descriptors
UNBATCHED_DATAGRAMS_MAX: Final = 3  # datagrams answered one at a time before switching to batches
CLIENTS_MAX: Final = 4_096  # addresses of the node's containers
PREFETCH_QUEUE_MAX: Final = 256  # queued prefetches, about 0.1 ms of work each
UNKNOWN_CLIENT: Final = DnsClient("", frozenset())
"""The identity of an unknown address in the node's subnet: it sees no cluster names."""


class DnsServer:
    """Answers queries while `run` runs. Everything is called on that loop."""

    def __init__(
        self,
        config: ServerConfig,
        *,
        clock: Clock,
        rng: random.Random,
        id_rng: random.Random,
    ) -> None:
        """Make a server that knows nothing yet.

        Args:
            config: Where to listen, and for whom.
            id_rng: Draws ids, from a source that others cannot guess.
        """
        self._config = config
        self._clock = clock
        self.rng = rng
        self._query_id_rng = id_rng
        self.zone = Zone(config.zone)
        self.counts = ServerCounts()
        self.forwarder: Forwarder | None = None
        self._forwarders_by_netns: dict[str, Forwarder] = {}
        self._cache = ResponseCache()
        self._rate_limiter = ClientRateLimiter(rate_per_s=config.rates[0], burst=config.rates[1])
        self._client_cidrs = [ipaddress.ip_network(text) for text in config.client_ranges if text]
        self._configured_clients: dict[str, DnsClient] = {}
        self._replica_clients: dict[str, DnsClient] = {}
        self._clients_by_address: dict[str, DnsClient] = {}
        self._response_tables: dict[str, ResponseTable] = {}
        self._response_tables_by_packed_ip: dict[bytes, ResponseTable] = {}
        self._batch = DatagramBatch.create_if_supported()
        self._is_batching = False  # the last read found enough datagrams for a batch
        self._sockets = BoundSockets()
        self._tcp_connection_counts: Counter[str] = Counter()
        self._accept_tasks: list[asyncio.Task[None]] = []
        self._prefetch_queue: deque[tuple[DnsClient, bytes]] = deque(maxlen=PREFETCH_QUEUE_MAX)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._refresh_clients()

    # ---- updates

    def update(self, view: FactView) -> None:
        """Answer from a newer view from now on."""
        self._follow_zone(self.zone.update(view))

    def apply_update(self, update: ServiceUpdate) -> None:
        """Answer from the newer state of one service from now on."""
        self._follow_zone(self.zone.apply_update(update))

    def _follow_zone(self, change: ZoneChange) -> None:
        invalidated = self._cache.invalidate_zone_keys(change.zone_keys)
        if change.are_clients_changed:
            self._refresh_clients()
        if invalidated and self._loop is not None:
            if not self._prefetch_queue:
                self._schedule_prefetch(self._loop)
            self._prefetch_queue.extend(invalidated)

    def _schedule_prefetch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Schedule the next prefetch after the waiting queries; see `yield_to_queries`."""
        loop.call_soon(loop.call_soon, self._prefetch_next_response)

    def _prefetch_next_response(self) -> None:
        """Rebuild one invalidated response, so that the next query for it does not wait.

        Queries are answered between prefetches. Responses that were not requested since their last
        prefetch are skipped.
        """
        if not self._prefetch_queue or self._loop is None:
            return
        asker, query = self._prefetch_queue.popleft()
        parsed = parse_query(bytes(2) + query)
        if isinstance(parsed, Query) and self._cache.is_response_missing(asker, query):
            response = resolve(parsed, self.zone, asker, self.rng, max_udp_response_bytes(parsed))
            if isinstance(response, EncodedResponse) and not response.is_short_lived:
                self._cache.put(asker, query, response, is_ahead=True)
        if self._prefetch_queue:
            self._schedule_prefetch(self._loop)

    def set_clients(self, clients: Mapping[str, DnsClient]) -> None:
        """Set the client identity of each address; at most `CLIENTS_MAX`.

        These override published endpoints: they are known before a container starts, and include
        its links.
        """
        assert len(clients) <= CLIENTS_MAX, f"more than {CLIENTS_MAX} clients"
        self._replica_clients = {
            address: asker for address, asker in clients.items() if asker.replica
        }
        # The replicas of a service share all cached responses but those for their own names.
        interned: dict[DnsClient, DnsClient] = {}
        self._configured_clients = {}
        for address, asker in clients.items():
            shared = replace(asker, replica=None)
            self._configured_clients[address] = interned.setdefault(shared, shared)
        for netns in self._forwarders_by_netns.keys() - {c.resolver_netns for c in interned}:
            del self._forwarders_by_netns[netns]
        self._refresh_clients()

    def set_upstreams(self, servers: tuple[HostPort, ...]) -> None:
        """Set the upstream servers. Has no effect unless the server is running."""
        if self.forwarder is not None:
            self.forwarder.set_servers(servers)

    def listen_addresses(self) -> tuple[HostPort, ...]:
        """Return where it listens over UDP; empty while it does not run."""
        return self._sockets.addresses()

    # ---- running

    async def run(
        self, on_ready: Callable[[], None] = lambda: None, bound: BoundSockets | None = None
    ) -> None:
        """Listen and answer until it is cancelled.

        Args:
            bound: Sockets that listen already, to be closed in the end; None: it makes them.

        Raises:
            Unavailable: An address is taken.
        """
        loop = self._loop = asyncio.get_running_loop()
        try:
            config = self._config
            self._sockets = bound or bind_sockets(config.listen, config.sockets_per_address)
            deadline_s = self._config.upstream_deadline_s
            async with asyncio.TaskGroup() as group:
                self.forwarder = Forwarder(group, self._clock, self._query_id_rng, deadline_s)
                for udp_socket in self._sockets.udp:
                    is_batched = self._batch is not None and udp_socket.family == socket.AF_INET
                    loop.add_reader(
                        udp_socket,
                        self._drain_udp_batched if is_batched else self._drain_udp_unbatched,
                        udp_socket,
                    )
                accepting = [
                    self._accept_tcp_connections(listener, group) for listener in self._sockets.tcp
                ]
                self._accept_tasks = [group.create_task(coroutine) for coroutine in accepting]
                on_ready()
                while True:
                    await sleep_in_step(self._clock, SHORT_LIVED_CACHE_TTL_S)
                    self._cache.drop_short_lived()
        finally:
            self.forwarder = self._loop = None
            self._forwarders_by_netns.clear()
            self._prefetch_queue.clear()
            for udp_socket in self._sockets.udp:
                loop.remove_reader(udp_socket)
            self._sockets.close()
            self._sockets = BoundSockets()

    async def stop_gracefully(self) -> None:
        """Stop accepting queries, and return once the accepted ones are answered.

        For a server that shares its sockets with a successor. `run` must keep running meanwhile.
        """
        loop = asyncio.get_running_loop()
        for udp_socket in self._sockets.udp:
            loop.remove_reader(udp_socket)
        for task in self._accept_tasks:
            task.cancel()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                while self._tcp_connection_counts or any(
                    forwarder and forwarder.has_pending_queries
                    for forwarder in (self.forwarder, *self._forwarders_by_netns.values())
                ):
                    await self._clock.sleep(DRAIN_POLL_INTERVAL_S)

    def _refresh_clients(self) -> None:
        """Update which client is at which address; drop the answers of clients that are gone."""
        host_clients = {address.host: HOST_CLIENT for address in self._config.listen}
        self._clients_by_address = {
            **host_clients,
            **self.zone.local_clients(),
            **self._configured_clients,
        }
        # Keyed by id(): hundreds of containers share few identities, and hashing those is slow.
        askers = {id(asker): asker for asker in self._clients_by_address.values()}
        self._cache.retain_clients((*askers.values(), *self._replica_clients.values()))
        ready = {
            identity: self._cache.get_response_table(asker) for identity, asker in askers.items()
        }
        self._response_tables = {
            address: ready[id(asker)] for address, asker in self._clients_by_address.items()
        }
        self._response_tables_by_packed_ip = {
            socket.inet_aton(address): table
            for address, table in self._response_tables.items()
            if ":" not in address
        }

    def identify_client(self, client: str) -> DnsClient | None:
        """Return the client identity of an address, or None if it may not query."""
        asker = self._clients_by_address.get(client)
        if asker is not None:
            return asker
        address = ipaddress.ip_address(client.partition("%")[0])
        if address.is_loopback:
            return HOST_CLIENT
        return UNKNOWN_CLIENT if any(address in network for network in self._client_cidrs) else None

    # ---- UDP

    def _drain_udp_batched(self, udp_socket: socket.socket) -> None:
        """Answer the queries waiting at an IPv4 socket. Nearly every query takes this path.

        A few datagrams are cheaper one at a time, and many with `DatagramBatch`. The choice assumes
        as many as in the last call.
        """
        assert self._batch is not None, "it is asked before"
        drain, remaining = self._batch.answer_pending_queries, BATCH_DATAGRAMS_MAX
        if not self._is_batching:
            remaining -= self._drain_udp_unbatched(udp_socket, UNBATCHED_DATAGRAMS_MAX)
            if remaining > BATCH_DATAGRAMS_MAX - UNBATCHED_DATAGRAMS_MAX:
                return
        while remaining > 0:
            received = drain(
                udp_socket,
                self._response_tables_by_packed_ip,
                self._answer_udp_cache_miss,
                self.counts,
                remaining,
            )
            remaining -= received
            if received <= 1:  # a sequential client has not sent its next query yet
                break
        self._is_batching = BATCH_DATAGRAMS_MAX - remaining >= UNBATCHED_DATAGRAMS_MAX

    def _drain_udp_unbatched(
        self, udp_socket: socket.socket, max_datagrams: int = BATCH_DATAGRAMS_MAX
    ) -> int:
        """Answer up to `max_datagrams`, with two system calls each; return how many."""
        tables = self._response_tables
        received = ready = 0
        while received < max_datagrams:
            try:
                data, source = udp_socket.recvfrom(QUERY_BYTES_MAX)
            except OSError:  # nothing more
                break
            received += 1
            table = tables.get(source[0])
            answer = table.get(data[2:]) if table is not None else None
            if answer is None:
                self._answer_udp_cache_miss(udp_socket, data, source)
                continue
            ready += 1
            try:
                udp_socket.sendto(data[:2] + next(answer), source)
            except OSError:  # the buffer is full, or the client is gone
                self.counts.unsent += 1
        self.counts.received += received
        self.counts.ready += ready
        return received

    def _answer_udp_cache_miss(
        self, udp_socket: socket.socket, data: bytes, source: tuple[str, int]
    ) -> None:
        """Answer a datagram that missed the cache."""

        def reply(answer: bytes) -> None:
            try:
                udp_socket.sendto(answer, source)
            except OSError:  # counted; the client retries
                self.counts.unsent += 1

        result = self.resolve(data, source[0], None)
        if isinstance(result, PendingQuery):
            self._get_forwarder(source[0]).submit(
                PendingQuery(result.client_address, result.query, result.size_bytes_max, reply)
            )
        elif result is not None:
            reply(result)

    # ---- TCP

    async def _accept_tcp_connections(
        self, listener: socket.socket, group: asyncio.TaskGroup
    ) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, source = await loop.sock_accept(listener)
            except OSError:  # out of files or memory, or the client has gone
                await self._clock.sleep(ACCEPT_RETRY_DELAY_S)
                continue
            client = source[0]
            is_full = self._tcp_connection_counts.total() >= TCP_CONNECTIONS_MAX
            if is_full or self._tcp_connection_counts[client] >= TCP_CONNECTIONS_PER_CLIENT_MAX:
                self.counts.limited += 1
                connection.close()
                continue
            self._tcp_connection_counts[client] += 1
            group.create_task(self._serve_tcp(connection, client))

    async def _serve_tcp(self, connection: socket.socket, client: str) -> None:
        """Answer the queries of a connection, one after the other, until it is idle or ends."""
        try:
            # The client has gone, or is idle.
            with contextlib.closing(connection), contextlib.suppress(OSError, TimeoutError):
                while True:
                    async with asyncio.timeout(TCP_IDLE_TIMEOUT_S):
                        data = await receive_message(connection, QUERY_BYTES_MAX)
                    self.counts.received += 1
                    async with asyncio.timeout(TCP_REPLY_TIMEOUT_S):
                        answer = await self._answer_tcp(data, client)
                        if answer is None:
                            return
                        await send_message(connection, answer)
        finally:
            self._tcp_connection_counts[client] -= 1
            if not self._tcp_connection_counts[client]:
                del self._tcp_connection_counts[client]

    async def _answer_tcp(self, data: bytes, client: str) -> bytes | None:
        result = self.resolve(data, client, TCP_BYTES_MAX)
        if not isinstance(result, PendingQuery):
            return result
        answered: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

        def reply(answer: bytes) -> None:
            if not answered.done():
                answered.set_result(answer)

        pending = PendingQuery(client, result.query, result.size_bytes_max, reply)
        self._get_forwarder(client).submit(pending)
        return await answered

    # ---- both

    def _get_forwarder(self, client: str) -> Forwarder:
        """Return the forwarder for the queries from an address."""
        assert self.forwarder is not None, "queries are read while it runs"
        netns = self._configured_clients.get(client, HOST_CLIENT).resolver_netns
        if netns and netns not in self._forwarders_by_netns:
            self._forwarders_by_netns[netns] = self.forwarder.copy_into(netns)
        return self._forwarders_by_netns.get(netns, self.forwarder)

    def resolve(
        self, data: bytes, client: str, size_bytes_max: int | None
    ) -> bytes | PendingQuery | None:
        """Return the response to a message, a `PendingQuery` to forward, or None to send nothing.

        Args:
            client: Address of who sent it.
            size_bytes_max: Largest answer; None: as the query says (UDP).
        """
        replica = self._replica_clients.get(client)
        if replica is not None and size_bytes_max is None:
            variants = self._cache.get_response_table(replica).get(data[2:])
            if variants is not None:
                self.counts.ready += 1
                return data[:2] + next(variants)
        query = parse_query(data)
        if isinstance(query, MalformedQuery):
            self.counts.malformed += 1
            return (
                query.error_response
                if self._rate_limiter.try_acquire(client, self._clock.monotonic_s())
                else None
            )
        if is_loop_probe(query.labels) and self.forwarder is not None:
            self.forwarder.record_loop_probe(query.labels)
        asker = self.identify_client(client)
        if asker is None:
            self.counts.strangers += 1
            return encode_header_only_error(data, RCode.REFUSED)
        if not self._rate_limiter.try_acquire(client, self._clock.monotonic_s()):
            self.counts.limited += 1
            return None
        limit = size_bytes_max or max_udp_response_bytes(query)
        result = resolve(query, self.zone, replica or asker, self.rng, limit)
        if isinstance(result, ForwardDecision):
            self.counts.forwarded += 1
            cached = self._get_forwarder(client).get_cached_response(query, limit)
            if cached is None:
                return PendingQuery(client, query, limit, _discard_response)
            result = EncodedResponse(
                (cached,), result.zone_keys, is_short_lived=True, is_cacheable=query.is_cacheable
            )
        else:
            self.counts.resolved += 1
            if asker is UNKNOWN_CLIENT and strip_zone_suffix(query.labels) is not None:
                return build_error_response(query, RCode.SERVFAIL, limit).variants[0]
        if size_bytes_max is None and client in self._response_tables:
            self._cache.put(
                replica if replica and result.is_per_replica else asker, data[2:], result
            )
        return result.variants[0]


async def yield_to_queries() -> None:
    """Yield to the event loop so that waiting queries are answered first.

    In one loop iteration, callbacks that were already ready run before those of newly readable
    sockets. After a single yield, two pieces of work would run back to back while a query waits.
    """
    await asyncio.sleep(0)
    await asyncio.sleep(0)


def _discard_response(_: bytes) -> None:
    """Do nothing: a placeholder until the transport supplies the real reply function."""
