"""History is compacted by time and by growth, and a watch keeps what it may still need."""

from __future__ import annotations

from dray.model import StoreRevision
from dray.scheduler.leader.store_maintenance import (
    COMPACT_AFTER_GROWTH_BYTES,
    COMPACTION_INTERVAL_S,
    HISTORY_RETENTION_MIN_S,
    HISTORY_RETENTION_S,
    POLL_INTERVAL_S,
    CompactionSchedule,
)

MIB = 1_048_576


class Clock:
    """Looks at a store that gets a revision a second."""

    def __init__(self) -> None:
        self.compaction = CompactionSchedule()
        self.now_s = 1_000.0

    def look(self, size_bytes: int = MIB) -> StoreRevision | None:
        """Return what is to be forgotten after the time of one look."""
        self.now_s += POLL_INTERVAL_S
        return self.compaction.next_revision_to_compact(
            StoreRevision(int(self.now_s)), size_bytes, self.now_s
        )


def test_history_is_compacted_periodically() -> None:
    """Every five minutes, what is older than a minute."""
    clock = Clock()
    found = [(clock.now_s, due) for _ in range(100) if (due := clock.look()) is not None]
    assert len(found) >= 2
    for now_s, due in found:
        assert now_s - POLL_INTERVAL_S - due <= HISTORY_RETENTION_S + POLL_INTERVAL_S
        assert now_s - due >= HISTORY_RETENTION_S - POLL_INTERVAL_S
    assert found[1][0] - found[0][0] >= COMPACTION_INTERVAL_S


def test_history_is_compacted_when_the_database_grows() -> None:
    """A quarter of a GiB of growth is reason enough; the newest revisions stay all the same."""
    clock = Clock()
    assert clock.look() is None
    assert clock.look() is None
    due = clock.look(MIB + COMPACT_AFTER_GROWTH_BYTES)
    assert due is not None
    assert clock.now_s - due >= HISTORY_RETENTION_MIN_S
    assert clock.look(MIB + COMPACT_AFTER_GROWTH_BYTES) is None, "growth counts from there"


def test_compaction_ignores_revisions_from_before_a_restore() -> None:
    """Revisions of before a restore are not asked for."""
    clock = Clock()
    for _ in range(10):
        clock.look()
    older = StoreRevision(5)
    assert (
        clock.compaction.next_revision_to_compact(
            older, MIB + COMPACT_AFTER_GROWTH_BYTES, clock.now_s + 1
        )
        is None
    )
    due = clock.compaction.next_revision_to_compact(
        StoreRevision(6), MIB + COMPACT_AFTER_GROWTH_BYTES, clock.now_s + 30
    )
    assert due == older
