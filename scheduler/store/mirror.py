"""Keeps an in-memory cache of the store, by listing it once and then watching it.

`run` lists everything below dray's root and then follows it. Readers take a `Snapshot`, which costs
nothing while nothing has changed. Leader and API read the same copy.

- The store adapter handles lost connections: the copy stays, and catches up without a gap.
- After `Compacted` (also of a store restored from a backup) everything is listed again. The old
  copy is served until the new one is complete.
- A value that cannot be read is left out (`Snapshot.damaged`) and logged once.
- A caller whose response has a revision below the copy's calls `check_for_restore`: the store was
  restored to an older state, and the copy is discarded at once.
- Restores are counted, since new writes can make up for the lost revisions before the next listing.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.daemon.log import Logger
from dray.errors import DeadlineExceeded, FailedPrecondition, Unavailable
from dray.model import Assignment, StoreRevision
from dray.scheduler.store.core.keys import KEY_ROOT, MIGRATED_MARKER_KEY, KeyKind, ParsedKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.tables import DecodedChange, StoreTables, decode_change
from dray.scheduler.store.core.timers import StoredTimers
from dray.scheduler.store.interface import Change, Compacted, Restored, RevisionChanges, Store
from dray.utils.backoff import Backoff

NO_CLUSTER_HINT: Final = (
    "create it with `dray init`, once, with the same --etcd; if that was done, the "
    "URLs belong to different etcd clusters: see `etcdctl member list`"
)
_RELIST_BACKOFF: Final = Backoff(
    first_s=0.1, max_s=1.0
)  # between failed listings; etcd may be down
EXPECTED_ASSIGNMENTS_MAX: Final = (
    10_000  # announced assignments that the watch has not delivered yet
)
_YIELD_INTERVAL_S: Final = (
    0.005  # decoding yields to other tasks this often: 2,000,000 tasks take seconds
)


class StoreCache:
    """The in-memory cache of the store. Created once; `run` is a supervised loop."""

    def __init__(self, store: Store, *, clock: Clock, rng: random.Random, log: Logger) -> None:
        """Create a mirror; it is empty until `run` has listed the store.

        Args:
            clock: Measures how long decoding takes, and waits.
        """
        self._store = store
        self._clock = clock
        self._rng = rng
        self._log = log
        self._store_tables = StoreTables()
        self._revision = StoreRevision(0)
        self._change_event = asyncio.Event()
        self._restore_detected = asyncio.Event()
        self.restore_count = 0
        self.timers = StoredTimers()
        self._expected_assignments: dict[str, tuple[bytes, Assignment]] = {}
        self._logged_damage_revisions: dict[str, StoreRevision] = {}

    @property
    def revision(self) -> StoreRevision:
        """The store revision of the copy; 0: nothing was listed yet, or the copy was discarded."""
        return self._revision

    @property
    def snapshot(self) -> Snapshot:
        """Everything that is stored, as of `revision`.

        Raises:
            Unavailable: Nothing was listed yet: etcd has not been reached since the start.
        """
        if not self._revision:
            raise Unavailable(
                "this scheduler has not read the store yet", hint="is etcd reachable?"
            )
        return self._store_tables.snapshot(self._revision)

    async def wait_changed(self, after: StoreRevision) -> Snapshot:
        """Wait until the copy is at another revision than `after`, and return it.

        It may be a lower one: the store was restored from a backup.
        """
        while self._revision == after or not self._revision:
            await self._change_event.wait()
        return self.snapshot

    async def wait_update(self) -> None:
        """Wait until the copy is changed, replaced or discarded."""
        await self._change_event.wait()

    async def sleep_until_next_poll(
        self, seen: StoreRevision, clock: Clock, least_s: float, most_s: float
    ) -> None:
        """Pause a polling loop until the copy changes, or for at most `most_s`.

        The loop reacts at once after a quiet period, and polls every `least_s` while the store
        keeps changing.

        Args:
            seen: `revision` before the last poll.
            most_s: Longest pause, for what depends on the time.
        """
        started_s = clock.monotonic_s()
        changed = asyncio.ensure_future(self._wait_for_other_revision(seen))
        timeout_task = asyncio.ensure_future(sleep_in_step(clock, most_s))
        try:
            await asyncio.wait({changed, timeout_task}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            changed.cancel()
            timeout_task.cancel()
        remaining_s = started_s + least_s - clock.monotonic_s()
        if remaining_s > 0:
            await clock.sleep(remaining_s)

    async def _wait_for_other_revision(self, revision: StoreRevision) -> None:
        while self._revision == revision:
            await self._change_event.wait()

    async def wait_revision(self, revision: StoreRevision) -> None:
        """Wait until the copy holds what was committed at `revision`.

        The caller sets the timeout.
        """
        while self._revision < revision:
            await self._change_event.wait()

    def expect_assignment_write(self, key: str, value: bytes, assignment: Assignment) -> None:
        """Announce an assignment that is about to be written, so that it need not be decoded again.

        Args:
            value: Its bytes; if the watch delivers different ones, they are decoded as usual.
            assignment: What they hold; its mod revision is ignored.
        """
        if len(self._expected_assignments) >= EXPECTED_ASSIGNMENTS_MAX:
            self._expected_assignments.clear()
        self._expected_assignments[key] = (value, assignment)

    def check_for_restore(self, revision: StoreRevision, before: StoreRevision) -> None:
        """Detect a restore from backup by comparing a response's revision with the copy's.

        If it is below the copy's revision from before the call, the copy is discarded and
        everything is listed again. The copy may be ahead of the response by what others wrote
        during the call.

        Args:
            revision: The reply's.
            before: The copy's when the call began.
        """
        if revision < min(before, self._revision) and not self._restore_detected.is_set():
            self._log.error(
                "store revision went backwards",
                revision=revision,
                reason=f"{before} was seen before",
                hint="etcd was restored from a backup",
            )
            if before <= self._revision:  # otherwise the copy is already of the restored store
                self.restore_count += 1
            self._publish_tables(StoreTables(), StoreRevision(0))
            self._restore_detected.set()

    async def run(self) -> None:
        """List and follow the store until cancelled.

        Raises:
            FailedPrecondition: The store holds no cluster: `dray init` was never run, or the
                cluster migrated to another etcd.
            DamagedValue: The cluster record, the keyring or the CA record cannot be read.
        """
        failures = 0
        while True:
            try:
                revision = await self._reload_from_store()
                failures = 0
                await self._watch_until_restore(revision)
            except Compacted as error:
                if isinstance(error, Restored):
                    self.restore_count += 1
                self._log.warning("reloading the store cache", error=str(error))
            except (Unavailable, DeadlineExceeded) as error:
                failures += 1
                if failures == 1:
                    self._log.warning("store cannot be listed", error=str(error))
                await self._clock.sleep(_RELIST_BACKOFF.delay_s(failures, self._rng))

    async def _reload_from_store(self) -> StoreRevision:
        """Replace the copy by what the store holds now."""
        start_s = self._clock.monotonic_s()
        self._restore_detected.clear()
        listing = await self._store.list(KEY_ROOT)
        changes = tuple(Change(item.key, item) for item in listing.items)
        view = StoreTables()
        decoded = await self._decode_changes(changes)
        view.apply(decoded)
        self.timers.load(decoded, self._clock.boottime_s())
        if not view.has_cluster:
            has_migrated = any(item.key == MIGRATED_MARKER_KEY for item in listing.items)
            raise _migrated_error() if has_migrated else _no_cluster_error()
        self._publish_tables(view, listing.revision)
        self._log.info(
            "store listed",
            revision=listing.revision,
            count=len(listing.items),
            duration_ms=round((self._clock.monotonic_s() - start_s) * 1000, 1),
        )
        return listing.revision

    async def _watch_until_restore(self, revision: StoreRevision) -> None:
        """Apply every change, until the watch ends or a restore is detected."""
        watch_task = asyncio.create_task(self._watch_changes(revision), name="store watch")
        restore_task = asyncio.create_task(self._restore_detected.wait(), name="store went back")
        try:
            await asyncio.wait({watch_task, restore_task}, return_when=asyncio.FIRST_COMPLETED)
            if watch_task.done():
                watch_task.result()
        finally:
            watch_task.cancel()
            restore_task.cancel()
            await asyncio.wait({watch_task, restore_task})

    async def _watch_changes(self, revision: StoreRevision) -> None:
        async with self._store.watch(KEY_ROOT, after=revision) as watch:
            async for changes in watch:
                await self._apply_changes(changes)
        raise Unavailable("the store was closed")

    async def _apply_changes(self, changes: RevisionChanges) -> None:
        """Apply the changes of one revision together."""
        decoded = await self._decode_changes(changes.changes)
        if not self._restore_detected.is_set():
            self._store_tables.apply(decoded)
            self.timers.follow(decoded, self._clock.boottime_s())
            if not self._store_tables.has_cluster:
                self._publish_tables(StoreTables(), StoreRevision(0))
                raise _migrated_error()
            self._publish_tables(self._store_tables, changes.revision)

    async def _decode_changes(self, changes: tuple[Change, ...]) -> list[DecodedChange]:
        """Decode values, yielding to other tasks in between."""
        result: list[DecodedChange] = []
        yield_at_s = self._clock.monotonic_s() + _YIELD_INTERVAL_S
        for change in changes:
            decoded = self._take_expected_assignment(change) or decode_change(change)
            if decoded is not None:
                result.append(decoded)
                if decoded.decode_error:
                    self._log_damage(decoded)
            if self._clock.monotonic_s() >= yield_at_s:
                await self._clock.sleep(0)
                yield_at_s = self._clock.monotonic_s() + _YIELD_INTERVAL_S
        return result

    def _log_damage(self, change: DecodedChange) -> None:
        """Log a value that cannot be read, once per write."""
        revision = change.item.mod_revision if change.item else StoreRevision(0)
        if self._logged_damage_revisions.get(change.raw_key) != revision:
            self._logged_damage_revisions[change.raw_key] = revision
            self._log.error("stored value damaged", reason=change.decode_error, revision=revision)

    def _take_expected_assignment(self, change: Change) -> DecodedChange | None:
        """Return the change that `expect_assignment_write` announced with these bytes, or None."""
        value, assignment = self._expected_assignments.pop(change.key, (b"", None))
        if assignment is None or change.item is None or change.item.value != value:
            return None
        key = ParsedKey(KeyKind.ASSIGNMENT, (assignment.node_id,))
        updated = replace(assignment, mod_revision=change.item.mod_revision)
        return DecodedChange(key, change.key, change.item, updated)

    def _publish_tables(self, view: StoreTables, revision: StoreRevision) -> None:
        self._store_tables = view
        self._revision = revision
        event, self._change_event = self._change_event, asyncio.Event()
        event.set()


def _no_cluster_error() -> FailedPrecondition:
    return FailedPrecondition("there is no cluster in this etcd", hint=NO_CLUSTER_HINT)


def _migrated_error() -> FailedPrecondition:
    return FailedPrecondition(
        "the cluster uses certificates now, and another etcd",
        hint=("add this host to it with `dray join`; run `dray token --manager` there for a token"),
    )
