"""Defines the DNS server's configuration and counters, shared by the daemon and the server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.addresses import HostPort
from dray.node.dns.core.rate_limit import BURST_QUERIES, QUERIES_PER_S
from dray.node.dns.core.zone import ZoneConfig

SOCKETS_PER_ADDRESS: Final = 16
UPSTREAM_TIMEOUT_S: Final = 4.0  # over all upstream servers; client retries join the pending query


@dataclass(frozen=True, slots=True)
class ServerConfig:
    """The DNS server's configuration.

    Attributes:
        listen: UDP and TCP listen addresses: the node's own on its bridge.
        client_ranges: The node's subnets (CIDR), which may send queries besides the host itself.
        sockets_per_address: UDP sockets that clients are spread over.
        upstream_deadline_s: Timeout of a forwarded query, over all upstream servers.
        rates: Per-client rate limit for cache misses: (per second, burst).
    """

    zone: ZoneConfig
    listen: tuple[HostPort, ...]
    client_ranges: tuple[str, ...] = ()
    sockets_per_address: int = SOCKETS_PER_ADDRESS
    upstream_deadline_s: float = UPSTREAM_TIMEOUT_S
    rates: tuple[float, float] = (QUERIES_PER_S, BURST_QUERIES)


@dataclass(slots=True)
class ServerCounts:
    """The server's counters since its start.

    Attributes:
        received: Datagrams and TCP queries.
        ready: Response cache hits.
        resolved: Answered from the zone, or refused.
        forwarded: Passed to the forwarder, including hits in its cache.
        limited: Dropped by a per-client limit.
        malformed: Messages that are not valid queries.
        strangers: Queries from outside the node.
        unsent: Responses that could not be sent.
    """

    received: int = 0
    ready: int = 0
    resolved: int = 0
    forwarded: int = 0
    limited: int = 0
    malformed: int = 0
    strangers: int = 0
    unsent: int = 0
