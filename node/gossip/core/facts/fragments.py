"""Fragments gossip facts that are too large for one datagram, and reassembles them."""

from __future__ import annotations

from typing import Final

from dray.model import Fact, FactKey, FactVersion
from dray.node.gossip.core.wire.datagrams import encode_piece
from dray.node.gossip.core.wire.messages import PIECE_BYTES_MAX, FactPiece

__all__ = ["PARTIAL_FACTS_MAX", "FactReassembler", "fragment_fact"]

PARTIAL_FACTS_MAX: Final = 64  # facts in reassembly; beyond it the oldest is dropped


def fragment_fact(fact: Fact) -> list[bytes]:
    """Encode a fact as datagram items: one, or several fragments if it is large."""
    if fact.value is None:
        return [encode_piece(FactPiece(fact.key, fact.version, 0, 1, None))]
    starts = range(0, max(1, len(fact.value)), PIECE_BYTES_MAX)
    return [
        encode_piece(
            FactPiece(
                fact.key,
                fact.version,
                index,
                len(starts),
                fact.value[start : start + PIECE_BYTES_MAX],
            )
        )
        for index, start in enumerate(starts)
    ]


class FactReassembler:
    """The reassembly buffer for fragmented facts."""

    def __init__(self) -> None:
        self._parts: dict[FactKey, tuple[FactVersion, int, dict[int, bytes]]] = {}

    def __len__(self) -> int:
        return len(self._parts)

    def add(self, piece: FactPiece) -> Fact | None:
        """Take a piece; return the fact when it completes it.

        A piece of a newer version discards the pieces of an older one.
        """
        if piece.data is None or piece.count == 1:
            self._parts.pop(piece.key, None)
            return Fact(piece.key, piece.version, piece.data)
        partial = self._parts.get(piece.key)
        if partial is not None and partial[0] > piece.version:
            return None
        if partial is None or partial[:2] != (piece.version, piece.count):
            self._parts.pop(piece.key, None)
            if len(self._parts) >= PARTIAL_FACTS_MAX:
                del self._parts[next(iter(self._parts))]
            partial = (piece.version, piece.count, {})
            self._parts[piece.key] = partial
        parts = partial[2]
        parts[piece.index] = piece.data
        if len(parts) < piece.count:
            return None
        del self._parts[piece.key]
        return Fact(piece.key, piece.version, b"".join(parts[i] for i in range(piece.count)))
