"""Caches encoded DNS responses and invalidates them when the zone changes.

Most queries are the same few, byte for byte, except for the id. So complete responses are cached
per client identity (`DnsClient`), keyed by the query without its id: a hit costs one lookup and one
concatenation. A response has several variants with different record orders, sent round-robin.

- A response depends on zone keys; `forget` drops those that depend on a changed key. Otherwise a
  response from the zone stays valid at any age.
- A dropped response may be prefetched (`is_ahead`): rebuilt before the next query for it.
- A short-lived response (`is_brief`: forwarded, or about nodes) lasts until the next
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

from dray.node.dns.core.resolver import Answer
from dray.node.dns.core.zone import DnsClient

__all__ = [
    "BYTES_MAX",
    "RESPONSES_PER_CLIENT_MAX",
    "VARIANTS_BYTES_MAX",
    "ResponseCache",
    "ResponseTable",
]

RESPONSES_PER_CLIENT_MAX: Final = 8_192
BYTES_MAX: Final = 64 * 2**20
VARIANTS_BYTES_MAX: Final = 65_536  # of all variants of one answer; a larger one keeps fewer
_OVERHEAD_BYTES: Final = 600  # of an answer: its places in the tables, the iterator, the tuple

ResponseTable = dict[bytes, Iterator[bytes]]
"""Responses by query, both without the DNS id. `next` returns the next variant."""


@dataclass(slots=True)
class _ClientCache:
    """The cached responses of one client identity.

    Attributes:
        ready: The responses.
        kept: The size in bytes and the zone keys of each, in insertion order.
        size_bytes: The total size.
        brief: Queries whose responses expire at the next tick.
        ahead: Queries that were prefetched and not requested since.
    """

    ready: ResponseTable = field(default_factory=dict)
    kept: dict[bytes, tuple[int, frozenset[str]]] = field(default_factory=dict)
    size_bytes: int = 0
    brief: set[bytes] = field(default_factory=set)
    ahead: set[bytes] = field(default_factory=set)


class ResponseCache:
    """A cache of encoded responses."""

    def __init__(
        self,
        *,
        answers_per_asker_max: int = RESPONSES_PER_CLIENT_MAX,
        bytes_max: int = BYTES_MAX,
    ) -> None:
        self._answers_per_asker_max = answers_per_asker_max
        self._bytes_max = bytes_max
        self._by_client: dict[DnsClient, _ClientCache] = {}
        self._dependants: dict[str, set[tuple[DnsClient, bytes]]] = {}
        self._size_bytes = 0

    def __len__(self) -> int:
        return sum(len(shelf.ready) for shelf in self._by_client.values())

    @property
    def size_bytes(self) -> int:
        """The approximate size of all cached responses."""
        return self._size_bytes

    def ready(self, asker: DnsClient) -> ResponseTable:
        """Return a client's live response table, which stays valid until `retain` drops it."""
        return self._get_client_cache(asker).ready

    def put(
        self, asker: DnsClient, query: bytes, answer: Answer, *, is_ahead: bool = False
    ) -> None:
        """Cache a response if it is reusable.

        Args:
            asker: The client identity.
            query: The query without its id.
            answer: The response; its variants may have any id.
            is_ahead: Whether it was prefetched.
        """
        if not answer.is_reusable:
            return
        self._drop(asker, query)
        variants = tuple(_limit_variants(answer.variants))
        size = sum(map(sys.getsizeof, variants)) + sys.getsizeof(query) + _OVERHEAD_BYTES
        shelf = self._get_client_cache(asker)
        sent: Iterator[bytes] = itertools.cycle(variants)
        if is_ahead:
            shelf.ahead.add(query)
            first = _yield_with_callback(next(sent), lambda: shelf.ahead.discard(query))
            sent = itertools.chain(first, sent)
        shelf.ready[query] = sent
        shelf.kept[query] = (size, answer.keys)
        shelf.size_bytes += size
        self._size_bytes += size
        if answer.is_brief:
            shelf.brief.add(query)
        for key in answer.keys:
            self._dependants.setdefault(key, set()).add((asker, query))
        self._evict(asker)

    def forget(self, keys: Iterable[str]) -> list[tuple[DnsClient, bytes]]:
        """Drop the responses that depend on any of these zone keys.

        Returns:
            (client, query) for the dropped responses that were requested since they were built.
        """
        asked: list[tuple[DnsClient, bytes]] = []
        for key in keys:
            for asker, query in tuple(self._dependants.get(key, ())):
                if query not in self._by_client[asker].ahead:
                    asked.append((asker, query))
                self._drop(asker, query)
        return asked

    def lacks(self, asker: DnsClient, query: bytes) -> bool:
        """Return whether an asker that is known has no answer to a query."""
        shelf = self._by_client.get(asker)
        return shelf is not None and query not in shelf.ready

    def drop_short_lived(self) -> None:
        """Drop the short-lived responses, which no zone key invalidates."""
        for asker, shelf in self._by_client.items():
            for query in tuple(shelf.brief):
                self._drop(asker, query)

    def retain(self, askers: Iterable[DnsClient]) -> None:
        """Drop the entries of all clients except these."""
        for asker in self._by_client.keys() - set(askers):
            for query in tuple(self._by_client[asker].kept):
                self._drop(asker, query)
            del self._by_client[asker]

    def _get_client_cache(self, asker: DnsClient) -> _ClientCache:
        shelf = self._by_client.get(asker)
        if shelf is None:
            shelf = self._by_client[asker] = _ClientCache()
        return shelf

    def _drop(self, asker: DnsClient, query: bytes) -> None:
        shelf = self._by_client.get(asker)
        if shelf is None or query not in shelf.kept:
            return
        size, keys = shelf.kept.pop(query)
        del shelf.ready[query]
        shelf.brief.discard(query)
        shelf.ahead.discard(query)
        shelf.size_bytes -= size
        self._size_bytes -= size
        for key in keys:
            dependants = self._dependants[key]
            dependants.discard((asker, query))
            if not dependants:
                del self._dependants[key]

    def _evict(self, asker: DnsClient) -> None:
        shelf = self._by_client[asker]
        if len(shelf.kept) > self._answers_per_asker_max:
            self._drop(asker, next(iter(shelf.kept)))
        while self._size_bytes > self._bytes_max:
            largest = max(self._by_client, key=self._size_of)
            self._drop(largest, next(iter(self._by_client[largest].kept)))

    def _size_of(self, asker: DnsClient) -> int:
        return self._by_client[asker].size_bytes


def _yield_with_callback(variant: bytes, note: Callable[[], None]) -> Iterator[bytes]:
    """Yield one variant, calling `note` when it is requested."""
    note()
    yield variant


def _limit_variants(variants: tuple[bytes, ...]) -> Iterator[bytes]:
    """Yield variants without their ids, up to the per-response limit but at least one."""
    remaining_bytes = VARIANTS_BYTES_MAX
    for at, variant in enumerate(variants):
        remaining_bytes -= len(variant)
        if at and remaining_bytes < 0:
            return
        yield variant[2:]
