"""Fragments gossip facts that are too large for one datagram, and reassembles them."""

from __future__ import annotations

from typing import Final

from dray.model import Fact, FactKey, FactVersion
from dray.node.gossip.core.wire.datagrams import encode_fact_fragment
from dray.node.gossip.core.wire.messages import FRAGMENT_BYTES_MAX, FactFragment

__all__ = ["PARTIAL_FACTS_MAX", "FactReassembler", "fragment_fact"]

PARTIAL_FACTS_MAX: Final = 64  # facts in reassembly; beyond it the oldest is dropped


def fragment_fact(fact: Fact) -> list[bytes]:
    """Encode a fact as datagram items: one, or several fragments if it is large."""
    if fact.value is None:
        return [encode_fact_fragment(FactFragment(fact.key, fact.version, 0, 1, None))]
    starts = range(0, max(1, len(fact.value)), FRAGMENT_BYTES_MAX)
    return [
        encode_fact_fragment(
            FactFragment(
                fact.key,
                fact.version,
                index,
                len(starts),
                fact.value[start : start + FRAGMENT_BYTES_MAX],
            )
        )
        for index, start in enumerate(starts)
    ]


class FactReassembler:
    """The reassembly buffer for fragmented facts."""

    def __init__(self) -> None:
        self._partial_facts: dict[FactKey, tuple[FactVersion, int, dict[int, bytes]]] = {}

    def __len__(self) -> int:
        return len(self._partial_facts)

    def add(self, piece: FactFragment) -> Fact | None:
        """Take a piece; return the fact when it completes it.

        A piece of a newer version discards the pieces of an older one.
        """
        if piece.data is None or piece.count == 1:
            self._partial_facts.pop(piece.key, None)
            return Fact(piece.key, piece.version, piece.data)
        partial = self._partial_facts.get(piece.key)
        if partial is not None and partial[0] > piece.version:
            return None
        if partial is None or partial[:2] != (piece.version, piece.count):
            self._partial_facts.pop(piece.key, None)
            if len(self._partial_facts) >= PARTIAL_FACTS_MAX:
                del self._partial_facts[next(iter(self._partial_facts))]
            partial = (piece.version, piece.count, {})
            self._partial_facts[piece.key] = partial
        parts = partial[2]
        parts[piece.index] = piece.data
        if len(parts) < piece.count:
            return None
        del self._partial_facts[piece.key]
        return Fact(piece.key, piece.version, b"".join(parts[i] for i in range(piece.count)))
