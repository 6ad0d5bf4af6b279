"""Rate-limits DNS cache misses with a token bucket per client.

A client that keeps querying new names has its own queries dropped and does not slow down others.
"""

from __future__ import annotations

import collections
from typing import Final

QUERIES_PER_S: Final = 2_000.0  # a few percent of one CPU
BURST_QUERIES: Final = 5_000.0  # allows a starting client to look up thousands of names
CLIENTS_MAX: Final = 4_096  # buckets; the least recently used is evicted, which refills it


class ClientRateLimiter:
    """The buckets, by the clients' addresses."""

    def __init__(
        self,
        *,
        rate_per_s: float = QUERIES_PER_S,
        burst: float = BURST_QUERIES,
        clients_max: int = CLIENTS_MAX,
    ) -> None:
        self._rate_per_s = rate_per_s
        self._burst = burst
        self._clients_max = clients_max
        self._buckets: collections.OrderedDict[str, tuple[float, float]] = collections.OrderedDict()

    def try_acquire(self, client: str, now_s: float) -> bool:
        """Return whether a client may make one more query now, and count it if so."""
        tokens, updated_at_s = self._buckets.pop(client, (self._burst, now_s))
        tokens = min(self._burst, tokens + (now_s - updated_at_s) * self._rate_per_s)
        is_allowed = tokens >= 1.0
        self._buckets[client] = (tokens - 1.0 if is_allowed else tokens, now_s)
        if len(self._buckets) > self._clients_max:
            self._buckets.popitem(last=False)
        return is_allowed
