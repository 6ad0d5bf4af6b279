"""Maintains the store: finishes interrupted changes, removes unused values and compacts history.

A staged change that was committed but not fully applied (`store/core/staging.py`) is completed. The
parts of one that was never committed are deleted once no writer can still need them
(`CommitLimits.staging_timeout_s`). Unused environments are deleted at once. Each
deletion compares the key's revision, because a writer that is about to use a key rewrites it.

etcd keeps every old value until it is compacted, and refuses writes when its quota is full: then it
grants no lease either, and no leader can be elected. So the leader compacts what is older than
`HISTORY_RETENTION_S`, every `COMPACTION_INTERVAL_S`, and as soon as the database has grown by
`COMPACT_AFTER_GROWTH_BYTES`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import StoreRevision
from dray.scheduler.metrics import Metrics
from dray.scheduler.store.core.keys import (
    KeyKind,
    parse_key,
    prefix_of,
    project_key,
    release_key,
    vip_key,
)
from dray.scheduler.store.core.releases import is_release_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.staging import PART_KEYS_MAX, finish_staged_change
from dray.scheduler.store.interface import (
    Committed,
    Compare,
    CompareField,
    Delete,
    Store,
    StoreStatus,
    Txn,
)
from dray.scheduler.store.mirror import StoreCache

CLEANUP_INTERVAL_S: Final = 10.0
UNUSED_KEY_RETENTION_S: Final = 360.0  # longer than `CommitLimits.staging_timeout_s`
_STAGED_PREFIX: Final = prefix_of(KeyKind.STAGED_CHANGE)

POLL_INTERVAL_S: Final = 10.0
COMPACTION_INTERVAL_S: Final = 300.0
HISTORY_RETENTION_S: Final = (
    60.0  # a watch that was disconnected for this long continues without a new listing
)
HISTORY_RETENTION_MIN_S: Final = 10.0  # when the database has grown
COMPACT_AFTER_GROWTH_BYTES: Final = 268_435_456


class GarbageTracker:
    """Finds unfinished changes and unused keys by comparing successive snapshots."""

    def __init__(self) -> None:
        """Start with no previous snapshot."""
        self._unused_since_by_key: dict[str, tuple[StoreRevision, float]] = {}
        self._pending_change_ids: frozenset[str] = frozenset()

    def find_unfinished_changes(self, snapshot: Snapshot) -> list[str]:
        """Return the projects whose change was already unfinished in the previous snapshot."""
        before = self._pending_change_ids
        self._pending_change_ids = frozenset(
            change.change_id for change in snapshot.pending.values()
        )
        return [name for name, change in snapshot.pending.items() if change.change_id in before]

    def find_deletable_keys(
        self, snapshot: Snapshot, now_s: float
    ) -> list[tuple[str, StoreRevision]]:
        """Return the keys to delete, with the revisions that they must still have.

        Args:
            now_s: Monotonic time.
        """
        before, self._unused_since_by_key = self._unused_since_by_key, {}
        deletable = []
        for key, is_obsolete in _unused_keys(snapshot):
            revision = snapshot.mod_revisions[key]
            since = before.get(key, (revision, now_s))
            if since[0] != revision:
                since = (revision, now_s)
            self._unused_since_by_key[key] = since
            if is_obsolete or now_s - since[1] >= UNUSED_KEY_RETENTION_S:
                deletable.append((key, revision))
        return deletable


def _unused_keys(snapshot: Snapshot) -> Iterator[tuple[str, bool]]:
    """Yield keys that nothing refers to, and whether they can be deleted at once."""
    used = frozenset(snapshot.environment_keys.values())
    for key in snapshot.environments:
        if key not in used:
            yield key, _is_older_than_project(snapshot, key)
    changes = {change.change_id for change in snapshot.pending.values()}
    for key in snapshot.mod_revisions:
        if (
            key.startswith(_STAGED_PREFIX)
            and key[len(_STAGED_PREFIX) :].partition("/")[0] not in changes
        ):
            yield key, False
    for address, owner in snapshot.vips.items():
        if owner not in snapshot.services:
            yield vip_key(address), False
    for (project, number), release in snapshot.releases.items():
        if not is_release_of(snapshot.projects.get(project), release):
            yield release_key(project, number), False


def _is_older_than_project(snapshot: Snapshot, key: str) -> bool:
    """Return whether the project was written since: an earlier writer must store the key again."""
    parsed = parse_key(key)
    assert parsed is not None, key
    revision = snapshot.mod_revisions.get(project_key(parsed.parts[0]))
    return revision is not None and snapshot.mod_revisions[key] < revision


async def run_cleanup_loop(store: Store, mirror: StoreCache, *, clock: Clock, log: Logger) -> None:
    """Clean up every `CLEANUP_INTERVAL_S` until cancelled."""
    tracker = GarbageTracker()
    while True:
        await clock.sleep(CLEANUP_INTERVAL_S)
        try:
            snapshot = mirror.snapshot
            for project in tracker.find_unfinished_changes(snapshot):
                await finish_staged_change(store, project)
                log.info("change finished", project=project, reason="its writer left it unfinished")
            due = tracker.find_deletable_keys(snapshot, clock.monotonic_s())
            for start in range(0, len(due), PART_KEYS_MAX):
                batch = due[start : start + PART_KEYS_MAX]
                compares = tuple(
                    Compare(key, CompareField.MOD_REVISION, revision) for key, revision in batch
                )
                deletes = tuple(Delete(key) for key, _ in batch)
                response = await store.commit(Txn(compares, deletes, is_safe_to_retry=True))
                if isinstance(response, Committed):
                    log.info("unused keys deleted", count=len(batch))
        except DrayError as error:
            log.warning("unused keys not deleted", error=str(error))


class CompactionSchedule:
    """Decides up to which revision to compact, from periodic samples of the store."""

    def __init__(self) -> None:
        """Start with no samples."""
        self._revision_samples: deque[tuple[float, StoreRevision]] = deque()
        self._compacted_at_s: float | None = None
        self._size_at_compaction_bytes = 0

    def next_revision_to_compact(
        self, revision: StoreRevision, size_bytes: int, now_s: float
    ) -> StoreRevision | None:
        """Return the revision to compact up to now, or None.

        Args:
            size_bytes: Size of the largest server's database.
            now_s: Monotonic time.
        """
        if self._revision_samples and revision < self._revision_samples[-1][1]:
            self._revision_samples.clear()  # an older store, restored from a backup
        self._revision_samples.append((now_s, revision))
        if self._compacted_at_s is None:
            self._compacted_at_s, self._size_at_compaction_bytes = now_s, size_bytes
        has_grown = size_bytes - self._size_at_compaction_bytes >= COMPACT_AFTER_GROWTH_BYTES
        if not has_grown and now_s - self._compacted_at_s < COMPACTION_INTERVAL_S:
            return None
        keep_s = HISTORY_RETENTION_MIN_S if has_grown else HISTORY_RETENTION_S
        target: StoreRevision | None = None
        while self._revision_samples and now_s - self._revision_samples[0][0] >= keep_s:
            target = self._revision_samples.popleft()[1]
        if target is not None:
            self._compacted_at_s, self._size_at_compaction_bytes = now_s, size_bytes
        return target


async def run_compaction_loop(
    store: Store, mirror: StoreCache, *, metrics: Metrics, clock: Clock, log: Logger
) -> None:
    """Compact the store and watch its health until cancelled."""
    compaction = CompactionSchedule()
    alarms: frozenset[tuple[str, str]] = frozenset()
    while True:
        status = await store.status()
        metrics.observe_store(status)
        alarms = _log_new_alarms(status, alarms, log)
        size_bytes = max((member.size_bytes for member in status.members), default=0)
        revision = compaction.next_revision_to_compact(
            mirror.revision, size_bytes, clock.monotonic_s()
        )
        if revision is not None:
            try:
                await store.compact(revision)
            except DrayError as error:
                log.warning("store not compacted", error=str(error), revision=revision)
            else:
                log.info("store compacted", revision=revision)
        await clock.sleep(POLL_INTERVAL_S)


def _log_new_alarms(
    status: StoreStatus, known: frozenset[tuple[str, str]], log: Logger
) -> frozenset[tuple[str, str]]:
    """Log new alarms, and return all current ones."""
    alarms = frozenset(
        (member.address, alarm) for member in status.members for alarm in member.alarms
    )
    for address, alarm in sorted(alarms - known):
        log.error(
            "etcd has an alarm",
            peer=address,
            reason=alarm,
            hint="writes fail until it is resolved: see `dray status`",
        )
    return alarms
