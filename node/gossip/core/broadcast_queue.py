"""Queues gossip updates for retransmission and packs them into datagrams.

An update is piggybacked on outgoing messages a bounded number of times, which grows with the
logarithm of the cluster size, and is then dropped. Receiving it from a peer counts as half a send.
A node that missed it catches up through anti-entropy (`facts.sync`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Final

__all__ = ["QUEUED_ITEMS_MAX", "BroadcastQueue", "pack_items", "retransmit_limit"]

QUEUED_ITEMS_MAX: Final = 1_024  # when it is full, the item that was sent most often is dropped
SCANNED_ITEMS_MAX: Final = 64  # items tried for one datagram
DUPLICATE_SEND_WEIGHT: Final = 0.5  # of a send; at 1.0, one update in fifty needs anti-entropy


def retransmit_limit(members: int, factor: int) -> int:
    """Return how often an item is sent: factor · ⌈log10(members + 1)⌉, in integers."""
    return factor * len(str(max(1, members)))


def pack_items(items: Iterable[bytes], room_bytes: int) -> Iterator[list[bytes]]:
    """Yield groups of items, in order, each of at most `room_bytes`. Every item must fit one."""
    group: list[bytes] = []
    size = 0
    for item in items:
        assert len(item) <= room_bytes, f"an item of {len(item)} bytes, {room_bytes} are left"
        if size + len(item) > room_bytes:
            yield group
            group, size = [], 0
        group.append(item)
        size += len(item)
    if group:
        yield group


class BroadcastQueue:
    """Items by subject, the least sent first. A newer item about a subject replaces the older."""

    def __init__(self) -> None:
        self._items_by_subject: OrderedDict[object, tuple[bytes, float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._items_by_subject)

    def has_subject(self, subject: object) -> bool:
        """Return whether an item about this subject is still to be sent."""
        return subject in self._items_by_subject

    def enqueue(self, subject: object, item: bytes) -> None:
        """Queue an item for broadcast, replacing any older one about its subject."""
        self._items_by_subject.pop(subject, None)
        if len(self._items_by_subject) >= QUEUED_ITEMS_MAX:
            self._items_by_subject.popitem()
        self._items_by_subject[subject] = (item, 0)
        self._items_by_subject.move_to_end(subject, last=False)

    def record_duplicate(self, subject: object) -> None:
        """Record that a peer sent the same item, so it needs fewer retransmissions."""
        entry = self._items_by_subject.get(subject)
        if entry is not None:
            self._items_by_subject[subject] = (entry[0], entry[1] + DUPLICATE_SEND_WEIGHT)

    def take_for_datagram(self, room_bytes: int, times_max: int) -> list[bytes]:
        """Return items that fit, and count them as sent once more.

        Args:
            room_bytes: What they may take together.
            times_max: After how many sends an item is dropped.
        """
        chosen: list[object] = []
        taken: list[bytes] = []
        for scanned, (subject, (item, _)) in enumerate(self._items_by_subject.items()):
            if scanned >= SCANNED_ITEMS_MAX or room_bytes < 0:
                break
            if len(item) <= room_bytes:
                chosen.append(subject)
                taken.append(item)
                room_bytes -= len(item)
        for subject in chosen:
            item, send_count = self._items_by_subject.pop(subject)
            if send_count + 1 < times_max:
                self._items_by_subject[subject] = (item, send_count + 1)
        return taken
