"""Stores the results of backups and verifications, with an event when they fail or recover."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.backup_sizes import describe_shrinkage
from dray.cluster.backup_tags import SnapshotKind, parse_tags
from dray.errors import DrayError
from dray.model import EventKind, EventLevel
from dray.restic.failures import Failure, has_failure
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.volumes.core.backups.damage import (
    DAMAGED_IDS_MAX,
    choose_repair_delay_s,
    has_damage,
    mark_damaged,
)
from dray.scheduler.features.volumes.core.backups.history import record_failure
from dray.scheduler.features.volumes.core.backups.status import find_status, name_target
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import backup_status_key, backup_target_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupStatus, BackupTargetRecord
from dray.scheduler.store.interface import Compare, Operation, Put
from dray.views import RunHistory

_ATTEMPTS_MAX: Final = 10
_RETRY_INTERVAL_S: Final = 0.2
_MIRROR_TIMEOUT_S: Final = 3.0

Outcome = float | DrayError
"""When a successful run began, in Unix seconds; or why it failed."""
_Change = tuple[Sequence[Operation], Sequence[EventDraft]]


class ResultStore:
    """Writes results while this scheduler leads.

    Attributes:
        fence: Holds during the current term; None: there is none, and results are dropped.
    """

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without a term."""
        self._environment = environment
        self._lock = asyncio.Lock()
        self.fence: Compare | None = None

    async def record_backup(
        self,
        volume: PolicyVolume,
        url: str,
        outcome: Outcome,
        warning: str = "",
        tags: Sequence[str] = (),
    ) -> None:
        """Store the result of a volume's backup, unless its policy has another repository."""

        def change(status: BackupStatus) -> tuple[BackupStatus, list[EventDraft]]:
            history, events = self._advance(status.backups, outcome, volume.display_name, "backup")
            if isinstance(outcome, DrayError):
                is_file = outcome.context.get("file") == volume.source
                return replace(status, backups=history, is_file=is_file), events
            shrinkage = describe_shrinkage(parse_tags(tags))
            if shrinkage and not status.shrinkage:
                name, level = volume.display_name, EventLevel.WARNING
                events.append(
                    EventDraft(EventKind.VOLUME, level, name, shrinkage, "backup suspect")
                )
            status = replace(status, backups=history, warning=warning, shrinkage=shrinkage)
            return replace(status, is_file=False), events

        await self._update_status(volume, url, change)

    async def record_verification(
        self,
        volume: PolicyVolume,
        url: str,
        outcome: Outcome,
        backup_id: str = "",
        *,
        only_reads: bool = False,
    ) -> None:
        """Store the result of verifying a volume's newest backup."""

        def change(status: BackupStatus) -> tuple[BackupStatus, list[EventDraft]]:
            history, events = self._advance(
                status.verifications, outcome, volume.display_name, "backup verification"
            )
            old, now_s = status.verifications, self._environment.clock.unix_s()
            if isinstance(outcome, DrayError):
                if has_damage(status) and not has_failure(outcome, Failure.DAMAGED):
                    history, events = replace(history, problem=old.problem), []  # it still holds
                since_s = status.doubted_since_unix_s or status.backups.succeeded_unix_s
                status = replace(status, doubted_since_unix_s=since_s, is_read_failure=only_reads)
            elif outcome < old.failed_unix_s <= now_s:  # another run has failed meanwhile
                return status, []
            else:
                status = replace(status, verified_backup_id=backup_id, doubted_since_unix_s=0.0)
            return replace(status, verifications=history), events

        await self._update_status(volume, url, change)

    async def record_damage(self, target: BackupTargetRecord, problem: str, backup_id: str) -> None:
        """Store that a target needs a repair, and which backup cannot be restored, if known."""

        def change(old: BackupTargetRecord) -> tuple[BackupTargetRecord, list[EventDraft]]:
            event = EventDraft(EventKind.CLUSTER, EventLevel.WARNING, "", problem, "target damaged")
            new = mark_damaged(old, problem, backup_id)
            return new, [event] if new.damage != old.damage else []

        await self._update_target(target, change)

    async def record_repair(
        self,
        target: BackupTargetRecord,
        outcome: Outcome,
        damaged_ids: Sequence[str] = (),
        lost_kinds: Collection[str] = (),
    ) -> None:
        """Store the result of a repair, with the backups that lack data after a successful one.

        Args:
            lost_kinds: The kinds of snapshots that have to be saved again.
        """

        def change(old: BackupTargetRecord) -> tuple[BackupTargetRecord, list[EventDraft]]:
            history, events = self._advance(old.repairs, outcome, "", "repair")
            new = replace(old, repairs=history)
            if isinstance(outcome, DrayError):
                return replace(new, repair_delay_s=choose_repair_delay_s(old, outcome)), events
            ids = tuple(damaged_ids)[-DAMAGED_IDS_MAX:]
            text = f"it is repaired; backups that lack data: {len(ids)}"
            event = EventDraft(EventKind.CLUSTER, EventLevel.INFO, "", text, "target repaired")
            new = replace(
                new,
                lacks_state=SnapshotKind.CLUSTER in lost_kinds,
                lacks_images=SnapshotKind.IMAGE in lost_kinds,
            )
            return replace(new, damage="", repair_delay_s=0.0, damaged_backup_ids=ids), [event]

        await self._update_target(target, change)

    async def record_damaged_backups(
        self, target: BackupTargetRecord, damaged_ids: Sequence[str]
    ) -> None:
        """Store which backups of a repaired target still lack data."""

        def change(old: BackupTargetRecord) -> tuple[BackupTargetRecord, list[EventDraft]]:
            ids = tuple(damaged_ids)[-DAMAGED_IDS_MAX:]
            return old if old.damage else replace(old, damaged_backup_ids=ids), []

        await self._update_target(target, change)

    async def record_removal(self, target: BackupTargetRecord, removed_ids: Sequence[str]) -> None:
        """Drop deleted backups from a target's damaged ones."""
        if (removed := set(removed_ids)).isdisjoint(target.damaged_backup_ids):
            return

        def change(old: BackupTargetRecord) -> tuple[BackupTargetRecord, list[EventDraft]]:
            ids = tuple(item for item in old.damaged_backup_ids if item not in removed)
            return replace(old, damaged_backup_ids=ids), []

        await self._update_target(target, change)

    async def record_cluster_backup(self, target: BackupTargetRecord, outcome: Outcome) -> None:
        """Store the result of a backup of the cluster's state."""

        def change(old: BackupTargetRecord) -> tuple[BackupTargetRecord, list[EventDraft]]:
            history, events = self._advance(old.cluster_backups, outcome, "", "cluster backup")
            lacks_state = old.lacks_state and not _makes_up_for_loss(target, old, outcome)
            return replace(old, cluster_backups=history, lacks_state=lacks_state), events

        await self._update_target(target, change)

    async def record_image_backup(self, target: BackupTargetRecord, outcome: Outcome) -> None:
        """Store the result of saving the images that no registry has."""

        def change(old: BackupTargetRecord) -> tuple[BackupTargetRecord, list[EventDraft]]:
            history, events = self._advance(old.image_backups, outcome, "", "image backup")
            lacks_images = old.lacks_images and not _makes_up_for_loss(target, old, outcome)
            return replace(old, image_backups=history, lacks_images=lacks_images), events

        await self._update_target(target, change)

    async def record_expiry(self, target: BackupTargetRecord, outcome: Outcome) -> None:
        """Store the result of removing old backups."""

        def change(old: BackupTargetRecord) -> tuple[BackupTargetRecord, list[EventDraft]]:
            history, events = self._advance(old.expiries, outcome, "", "removal of old backups")
            return replace(old, expiries=history), events

        await self._update_target(target, change)

    def _advance(
        self, history: RunHistory, outcome: Outcome, subject: str, what: str
    ) -> tuple[RunHistory, list[EventDraft]]:
        """Return the history after a run, and an event unless the run ended like the last one."""
        kind = EventKind.VOLUME if subject else EventKind.CLUSTER
        if not isinstance(outcome, DrayError):
            event = EventDraft(
                kind, EventLevel.INFO, subject, f"the {what} succeeded again", f"{what} recovered"
            )
            return RunHistory(outcome), [event] if history.failures else []
        new = record_failure(history, str(outcome), self._environment.clock.unix_s())
        event = EventDraft(
            kind, EventLevel.WARNING, subject, f"the {what} failed: {new.problem}", f"{what} failed"
        )
        return new, [event] if new.problem != history.problem else []

    async def _update_status(
        self,
        volume: PolicyVolume,
        url: str,
        change: Callable[[BackupStatus], tuple[BackupStatus, list[EventDraft]]],
    ) -> None:
        def build(snapshot: Snapshot) -> _Change:
            if not name_target(snapshot, url, volume.policy.target):
                return (), ()
            stored = snapshot.backup_statuses.get(volume.key)
            if stored and not (stored.is_unscheduled or volume.policy.target):
                return (), ()  # those of its policy count again after the next `up`
            first = BackupStatus(
                volume.key.project, volume.key.volume, url, self._environment.clock.unix_s()
            )
            old = find_status(snapshot, volume)
            status, events = change(old if old and old.url == url else first)
            status = replace(status, label=volume.label, is_unscheduled=not volume.policy.target)
            return (
                Put(backup_status_key(volume.key.project, volume.key.volume), encode(status)),
            ), events

        await self.commit(build)

    async def _update_target(
        self,
        target: BackupTargetRecord,
        change: Callable[[BackupTargetRecord], tuple[BackupTargetRecord, list[EventDraft]]],
    ) -> None:
        def build(snapshot: Snapshot) -> _Change:
            old = snapshot.backup_targets.get(target.name)
            if old is None or old.spec.url != target.spec.url:
                return (), ()
            new, events = change(old)
            named = [replace(event, subject=f"backup target {target.name}") for event in events]
            return (Put(backup_target_key(target.name), encode(new)),), named

        await self.commit(build)

    async def commit(self, build: Callable[[Snapshot], _Change]) -> None:
        """Commit the writes and events that `build` derives from the store; log a failure."""
        environment = self._environment
        async with self._lock:
            problem = "it conflicted with other writes"
            for _ in range(_ATTEMPTS_MAX):
                try:
                    snapshot = environment.mirror.snapshot
                    operations, events = build(snapshot)
                    if self.fence is None or not (operations or events):
                        return
                    now_s = environment.clock.unix_s()
                    revision = await commit_with_events(
                        environment.store, snapshot, self.fence, now_s, operations, events
                    )
                except DrayError as error:
                    problem = str(error)
                    break
                if revision is not None:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(_MIRROR_TIMEOUT_S):
                            await environment.mirror.wait_revision(revision)
                    return
                await environment.clock.sleep(_RETRY_INTERVAL_S)
            environment.log.warning("backup result not stored", error=problem)


def _makes_up_for_loss(
    at_start: BackupTargetRecord, at_end: BackupTargetRecord, outcome: Outcome
) -> bool:
    """Return whether a run has succeeded, and began after its target's last repair."""
    is_after_repair = at_start.repairs.succeeded_unix_s == at_end.repairs.succeeded_unix_s
    return is_after_repair and not isinstance(outcome, DrayError)
