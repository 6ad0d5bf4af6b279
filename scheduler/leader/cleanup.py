"""Finishes multi-transaction changes whose writer crashed, and garbage-collects unused keys.

A staged change that was committed but not fully applied (`store/core/staging.py`) is completed. The
parts of one that was never committed are deleted once no writer can still need them
(`CommitLimits.staging_timeout_s`). Unused environments are deleted at once. Each
deletion compares the key's revision, because a writer that is about to use a key rewrites it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import StoreRevision
from dray.scheduler.store.core.keys import KeyKind, parse_key, prefix_of, project_key, vip_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.staging import PART_KEYS_MAX, finish_staged_change
from dray.scheduler.store.interface import Committed, Compare, CompareField, Delete, Store, Txn
from dray.scheduler.store.mirror import StoreCache

__all__ = ["CLEANUP_INTERVAL_S", "UNUSED_KEY_RETENTION_S", "GarbageTracker", "run_cleanup_loop"]

CLEANUP_INTERVAL_S: Final = 10.0
UNUSED_KEY_RETENTION_S: Final = 360.0  # longer than `CommitLimits.staging_timeout_s`
_STAGED_PREFIX: Final = prefix_of(KeyKind.STAGED_CHANGE)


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
            snapshot: What is stored.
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
