"""Tracks the images that nodes send and receive, for all parts of one scheduler."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Final, Protocol
from weakref import WeakValueDictionary

from dray.clock import Clock
from dray.images import is_sent
from dray.model import ServiceRecord
from dray.names import NodeId
from dray.units import format_size
from dray.utils.polling import poll
from dray.views import TransferProgress

# An engine writes a whole image to temporary files before it sends the first byte.
SENT_IMAGES_MAX: Final = 2  # by one node at a time
SENT_IMAGES_WITH_SLOW_MAX: Final = 4  # with those that wait for a slow target
SPARE_DELAY_MAX_S: Final = 60.0  # then a spare copy begins although projects still pause
_SPARE_POLL_INTERVAL_S: Final = 1.0


@dataclass(eq=False, slots=True)
class Arrival:
    """An image that a node has been asked to pull, or gets from another node.

    Attributes:
        total_bytes: 0: unknown.
    """

    node_id: NodeId
    project: str
    reference: str
    done_bytes: int = 0
    total_bytes: int = 0

    @property
    def progress(self) -> TransferProgress:
        """Its step follows the node's name. An archive may be larger than its image."""
        step = f"is receiving the image {self.reference.partition('@')[0]}"
        total_bytes = self.total_bytes if self.total_bytes >= self.done_bytes else 0
        return TransferProgress(step, self.done_bytes, total_bytes)

    def describe(self) -> str:
        """Return the text that follows the node's name."""
        progress = self.progress
        if not progress.done_bytes:
            return progress.step
        total = f"of {format_size(progress.total_bytes)}" if progress.total_bytes else "so far"
        return f"{progress.step} ({format_size(progress.done_bytes)} {total})"


@dataclass(eq=False, slots=True)
class _Export:
    source: NodeId
    subject: str
    is_slow: Callable[[], bool]


class SavedImages(Protocol):
    """The images on the backup targets. Both methods raise `DrayError` if one cannot be read."""

    async def load(self, node_id: NodeId, record: ServiceRecord) -> bool:
        """Load a revision's image on a node; return False if no target has it."""

    async def list_names(self) -> set[str]:
        """Return the names that the images have on nodes."""


class ImageTraffic:
    """The running pulls and copies.

    Attributes:
        export_ended: Set and replaced when a node may be free to send another image.
        backups: The last source of an image that no registry has; None: there is none.
    """

    def __init__(self) -> None:
        """Start without any."""
        self.export_ended = asyncio.Event()
        self.backups: SavedImages | None = None
        self._exports: list[_Export] = []
        self._arrivals: list[Arrival] = []
        self._target_locks = WeakValueDictionary[NodeId, asyncio.Lock]()
        self._pausing_until_s: dict[NodeId, float] = {}

    async def load_from_backup(self, node_id: NodeId, record: ServiceRecord) -> bool:
        """Load an image that no node has; return whether a backup target had it.

        Raises:
            DrayError: A target may have it, but it was not loaded.
        """
        if self.backups is None or not is_sent(record.spec.pinned_image.reference):
            return False
        return await self.backups.load(node_id, record)

    def is_copying(self, node_ids: Collection[NodeId]) -> bool:
        """Return whether one of these nodes sends or receives an image.

        A sender that waits for a slow link does not count, because its disk is nearly idle.
        """
        return any(item.source in node_ids and not item.is_slow() for item in self._exports) or any(
            arrival.done_bytes and arrival.node_id in node_ids for arrival in self._arrivals
        )

    def note_pause(self, node_ids: Collection[NodeId], until_s: float) -> None:
        """Hold back the spare copies of nodes on which a project pauses, or is about to."""
        self._pausing_until_s.update(dict.fromkeys(node_ids, until_s))

    async def wait_for_pauses(self, clock: Clock, node_ids: Collection[NodeId]) -> None:
        """Delay a copy that no task needs yet, because it would prolong a pause on its nodes."""
        async for _ in poll(clock, _SPARE_POLL_INTERVAL_S, SPARE_DELAY_MAX_S):
            now_s = clock.monotonic_s()
            self._pausing_until_s = {n: s for n, s in self._pausing_until_s.items() if s > now_s}
            if self._pausing_until_s.keys().isdisjoint(node_ids):
                return

    def may_export(self, source: NodeId, subject: str) -> bool:
        """Return whether a node may begin to send an image; its `CopyTree` limits the targets."""
        exports = [export for export in self._exports if export.source == source]
        subjects = {export.subject for export in exports}
        flowing = {export.subject for export in exports if not export.is_slow()}
        has_slot = len(flowing) < SENT_IMAGES_MAX and len(subjects) < SENT_IMAGES_WITH_SLOW_MAX
        return has_slot or subject in subjects

    @contextlib.contextmanager
    def track_export(
        self, source: NodeId, subject: str, is_slow: Callable[[], bool]
    ) -> Iterator[None]:
        """Count a copy from a node while it runs."""
        self._exports.append(export := _Export(source, subject, is_slow))
        try:
            yield
        finally:
            self._exports.remove(export)
            self.export_ended.set()
            self.export_ended = asyncio.Event()

    def lock_target(self, node_id: NodeId) -> asyncio.Lock:
        """Return the lock of the leader's copies to a node, so that each reuses earlier layers."""
        return self._target_locks.setdefault(node_id, asyncio.Lock())

    @contextlib.contextmanager
    def track_arrival(self, node_id: NodeId, project: str, reference: str) -> Iterator[Arrival]:
        """List an image while a node gets it; the caller updates its progress."""
        self._arrivals.append(arrival := Arrival(node_id, project, reference))
        try:
            yield arrival
        finally:
            self._arrivals.remove(arrival)

    def map_arrivals(self) -> dict[tuple[NodeId, str], Arrival]:
        """Return the image that has come furthest, by node and project."""
        ordered = sorted(self._arrivals, key=lambda arrival: arrival.done_bytes)
        return {(arrival.node_id, arrival.project): arrival for arrival in ordered}

    def describe_arrivals(self) -> dict[tuple[NodeId, str], str]:
        """Return `map_arrivals` as it is now, as texts."""
        return {key: arrival.describe() for key, arrival in self.map_arrivals().items()}
