"""Caches encoded DNS responses and invalidates them when the zone changes.

Most queries are the same few, byte for byte, except for the id. So complete responses are cached
per client identity (`DnsClient`), keyed by the query without its id: a hit costs one lookup and one
concatenation. A response has several variants with different record orders, sent round-robin.

- A response depends on zone keys; `invalidate_zone_keys` drops those that depend on a changed key.
  Otherwise a response from the zone stays valid at any age.
- A dropped response may be prefetched (`is_ahead`): rebuilt before the next query for it.
- A short-lived response (`is_short_lived`: forwarded, or about nodes) lasts until the next
  `drop_short_lived`, which runs every second.
- The cache is bounded in entries per client and in total bytes. The oldest entries of the largest
  client are evicted first, so one client's flood does not evict the entries of others.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from dray.node.dns.core.resolver import EncodedResponse
from dray.node.dns.core.zone import DnsClient

RESPONSES_PER_CLIENT_MAX: Final = 8_192
CACHE_BYTES_MAX: Final = 64 * 2**20
VARIANTS_BYTES_MAX: Final = 65_536  # total for one response; a larger one keeps fewer variants
_ENTRY_OVERHEAD_BYTES: Final = 600  # per response: its table entries, iterator and tuple

ResponseTable = dict[bytes, Iterator[bytes]]
"""Responses by query, both without the DNS id. `next` returns the next variant."""


@dataclass(slots=True)
class _ClientCache:
    """The cached responses of one client identity.

    Attributes:
        sizes_and_zone_keys: The size in bytes and the zone keys of each, in insertion order.
        size_bytes: The total size.
        short_lived_queries: Queries whose responses expire at the next tick.
        prefetched_queries: Queries that were prefetched and not requested since.
    """

    responses: ResponseTable = field(default_factory=dict)
    sizes_and_zone_keys: dict[bytes, tuple[int, frozenset[str]]] = field(default_factory=dict)
    size_bytes: int = 0
    short_lived_queries: set[bytes] = field(default_factory=set)
    prefetched_queries: set[bytes] = field(default_factory=set)


class ResponseCache:
    """A cache of encoded responses."""

    def __init__(
        self,
        *,
        answers_per_asker_max: int = RESPONSES_PER_CLIENT_MAX,
        bytes_max: int = CACHE_BYTES_MAX,
    ) -> None:
        self._responses_per_client_max = answers_per_asker_max
        self._bytes_max = bytes_max
        self._caches_by_client: dict[DnsClient, _ClientCache] = {}
        self._queries_by_zone_key: dict[str, set[tuple[DnsClient, bytes]]] = {}
        self._size_bytes = 0

    def __len__(self) -> int:
        return sum(len(client_cache.responses) for client_cache in self._caches_by_client.values())

    @property
    def size_bytes(self) -> int:
        """The approximate size of all cached responses."""
        return self._size_bytes

    def get_response_table(self, asker: DnsClient) -> ResponseTable:
        """Return a client's live response table, valid until `retain_clients` drops it."""
        return self._get_client_cache(asker).responses

    def put(
        self, asker: DnsClient, query: bytes, answer: EncodedResponse, *, is_ahead: bool = False
    ) -> None:
        """Cache a response if it is reusable.

        Args:
            query: The query without its id.
            answer: The response; its variants may have any id.
            is_ahead: Whether it was prefetched.
        """
        if not answer.is_cacheable:
            return
        self._drop_response(asker, query)
        variants = tuple(_limit_variants(answer.variants))
        size = sum(map(sys.getsizeof, variants)) + sys.getsizeof(query) + _ENTRY_OVERHEAD_BYTES
        client_cache = self._get_client_cache(asker)
        variant_cycle: Iterator[bytes] = itertools.cycle(variants)
        if is_ahead:
            client_cache.prefetched_queries.add(query)
            first = _yield_with_callback(
                next(variant_cycle), lambda: client_cache.prefetched_queries.discard(query)
            )
            variant_cycle = itertools.chain(first, variant_cycle)
        client_cache.responses[query] = variant_cycle
        client_cache.sizes_and_zone_keys[query] = (size, answer.zone_keys)
        client_cache.size_bytes += size
        self._size_bytes += size
        if answer.is_short_lived:
            client_cache.short_lived_queries.add(query)
        for key in answer.zone_keys:
            self._queries_by_zone_key.setdefault(key, set()).add((asker, query))
        self._evict_over_limit(asker)

    def invalidate_zone_keys(self, keys: Iterable[str]) -> list[tuple[DnsClient, bytes]]:
        """Drop the responses that depend on any of these zone keys.

        Returns:
            (client, query) for the dropped responses that were requested since they were built.
        """
        requested: list[tuple[DnsClient, bytes]] = []
        for key in keys:
            for asker, query in tuple(self._queries_by_zone_key.get(key, ())):
                if query not in self._caches_by_client[asker].prefetched_queries:
                    requested.append((asker, query))
                self._drop_response(asker, query)
        return requested

    def is_response_missing(self, asker: DnsClient, query: bytes) -> bool:
        """Return whether a known client has no cached response to a query."""
        client_cache = self._caches_by_client.get(asker)
        return client_cache is not None and query not in client_cache.responses

    def drop_short_lived(self) -> None:
        """Drop the short-lived responses, which no zone key invalidates."""
        for asker, client_cache in self._caches_by_client.items():
            for query in tuple(client_cache.short_lived_queries):
                self._drop_response(asker, query)

    def retain_clients(self, askers: Iterable[DnsClient]) -> None:
        """Drop the entries of all clients except these."""
        for asker in self._caches_by_client.keys() - set(askers):
            for query in tuple(self._caches_by_client[asker].sizes_and_zone_keys):
                self._drop_response(asker, query)
            del self._caches_by_client[asker]

    def _get_client_cache(self, asker: DnsClient) -> _ClientCache:
        client_cache = self._caches_by_client.get(asker)
        if client_cache is None:
            client_cache = self._caches_by_client[asker] = _ClientCache()
        return client_cache

    def _drop_response(self, asker: DnsClient, query: bytes) -> None:
        client_cache = self._caches_by_client.get(asker)
        if client_cache is None or query not in client_cache.sizes_and_zone_keys:
            return
        size, keys = client_cache.sizes_and_zone_keys.pop(query)
        del client_cache.responses[query]
        client_cache.short_lived_queries.discard(query)
        client_cache.prefetched_queries.discard(query)
        client_cache.size_bytes -= size
        self._size_bytes -= size
        for key in keys:
            dependants = self._queries_by_zone_key[key]
            dependants.discard((asker, query))
            if not dependants:
                del self._queries_by_zone_key[key]

    def _evict_over_limit(self, asker: DnsClient) -> None:
        client_cache = self._caches_by_client[asker]
        if len(client_cache.sizes_and_zone_keys) > self._responses_per_client_max:
            self._drop_response(asker, next(iter(client_cache.sizes_and_zone_keys)))
        while self._size_bytes > self._bytes_max:
            largest = max(self._caches_by_client, key=self._client_size_bytes)
            self._drop_response(
                largest, next(iter(self._caches_by_client[largest].sizes_and_zone_keys))
            )

    def _client_size_bytes(self, asker: DnsClient) -> int:
        return self._caches_by_client[asker].size_bytes


def _yield_with_callback(variant: bytes, on_request: Callable[[], None]) -> Iterator[bytes]:
    """Yield one variant, calling `on_request` when it is requested."""
    on_request()
    yield variant


def _limit_variants(variants: tuple[bytes, ...]) -> Iterator[bytes]:
    """Yield variants without their ids, up to the per-response limit but at least one."""
    remaining_bytes = VARIANTS_BYTES_MAX
    for index, variant in enumerate(variants):
        remaining_bytes -= len(variant)
        if index and remaining_bytes < 0:
            return
        yield variant[2:]
