"""Decides what follows from damage in a backup target, and when backups are checked for it."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_tags import SnapshotKind, parse_tags
from dray.errors import DrayError
from dray.restic.failures import DAMAGE_TEXT
from dray.scheduler.features.volumes.core.backups.history import PROBLEM_CHARS_MAX
from dray.scheduler.features.volumes.core.backups.images import read_image
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume, list_policy_volumes
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupStatus, BackupTargetRecord

DAMAGED_IDS_MAX: Final = 1_000  # the newest
# Each attempt downloads the whole repository, so the delay grows fourfold.
REPAIR_DELAY_MIN_S: Final = 900.0
REPAIR_DELAY_MAX_S: Final = 7 * 86_400.0
_ADVISED_IDS_MAX: Final = 20
_MINUTES_PER_WEEK: Final = 7 * 24 * 60


def derive_default_schedule(cluster_id: str, volume: PolicyVolume, status: BackupStatus) -> str:
    """Return when a volume's backup is read: weekly, each volume at its own minute.

    After a failure that says nothing about the backup, such as an outage, it is daily.
    """
    digest = hashlib.sha256(f"{cluster_id}/{volume.display_name}".encode()).digest()
    hours, minute = divmod(int.from_bytes(digest) % _MINUTES_PER_WEEK, 60)
    is_open = status.verifications.failures and status.is_read_failure and not has_damage(status)
    return f"{minute} {hours % 24} * * {'*' if is_open else hours // 24}"


def resolve_verification_schedule(
    cluster_id: str, volume: PolicyVolume, status: BackupStatus
) -> tuple[str, float]:
    """Return the schedule of a volume's verifications, and since when it applies."""
    if volume.policy.verify or not status.weekly_since_unix_s:
        return volume.policy.verify, status.since_unix_s
    return derive_default_schedule(cluster_id, volume, status), status.weekly_since_unix_s


def has_damage(status: BackupStatus | None) -> bool:
    """Return whether a volume's backup was found damaged, and no whole one is known since."""
    return status is not None and DAMAGE_TEXT in status.verifications.problem


def needs_trial(volume: PolicyVolume, status: BackupStatus) -> bool:
    """Return whether a scheduled verification restores the backup and starts a database on it.

    By default it only reads the backup, which needs neither space nor a database's memory. That
    would prove nothing about a backup that has failed the full check.
    """
    has_failed_trial = status.verifications.failures > 0 and not status.is_read_failure
    return bool(volume.policy.verify) or (has_failed_trial and not has_damage(status))


def mark_damaged(target: BackupTargetRecord, problem: str, backup_id: str) -> BackupTargetRecord:
    """Return a target after damage was found in it; `backup_id` is empty if it is not known."""
    if backup_id in target.damaged_backup_ids:  # another repair would download everything in vain
        return target
    ids = dict.fromkeys(filter(None, (*target.damaged_backup_ids, backup_id)))
    return replace(
        target,
        damage=target.damage or problem[:PROBLEM_CHARS_MAX],
        damaged_backup_ids=tuple(ids)[-DAMAGED_IDS_MAX:],
    )


def advise_on_blocked_prune(target: BackupTargetRecord) -> str:
    """Return what to do when restic frees no space because backups lack data.

    It names them, since no command lists those of images.
    """
    if not target.damaged_backup_ids:
        return "no space is freed while a backup lacks data; see `restic check`"
    ids = " ".join(backup_id[:8] for backup_id in target.damaged_backup_ids[:_ADVISED_IDS_MAX])
    return (
        "no space is freed while a backup lacks data; save what you need from those, then run "
        f"`dray backup-target rm-backup {target.name} {ids}`"
    )


def describe_damage(target: BackupTargetRecord) -> str:
    """Return a target's damage and what is done about it; empty: it has none."""
    if target.damage:
        problem = target.repairs.problem
        repair = f"its repair has failed: {problem}" if problem else "dray repairs it"
        return f"{target.damage}; {repair}"
    if target.lacks_state:
        step = "dray saves it again"
        if not target.spec.cluster_schedule:
            step = f"run `dray backup-target save-state {target.name}`"
        return f"the newest backup of the cluster's state has lost data; {step}"
    return "an image has lost data; dray saves it again" if target.lacks_images else ""


def is_repair_due(target: BackupTargetRecord, now_unix_s: float) -> bool:
    """Return whether a target is damaged, and the delay after a failed repair has passed."""
    waited_s = abs(now_unix_s - target.repairs.failed_unix_s)
    return bool(target.damage) and waited_s >= target.repair_delay_s


def choose_repair_delay_s(target: BackupTargetRecord, error: DrayError) -> float:
    """Return how long a repair waits after it has failed again."""
    delay_s = max(4 * target.repair_delay_s, REPAIR_DELAY_MIN_S)
    return min(delay_s, REPAIR_DELAY_MAX_S) if error.retryable else REPAIR_DELAY_MAX_S


def find_lost_kinds(snapshots: Iterable[StoredSnapshot], damaged_ids: Collection[str]) -> set[str]:
    """Return the kinds whose newest snapshot is damaged, that of each image counting separately."""
    newest = {
        (parse_tags(item.tags).get("kind", ""), read_image(item)): item.snapshot_id
        for item in snapshots
    }
    return {kind for (kind, _), snapshot_id in newest.items() if snapshot_id in damaged_ids}


def list_affected_volumes(
    snapshot: Snapshot, target: str, backups: Iterable[StoredSnapshot], damaged_ids: Collection[str]
) -> Iterator[tuple[PolicyVolume, str]]:
    """Yield each volume whose newest backup is damaged, with its id. `backups` are oldest first."""
    newest = {
        (tags.get("project"), tags.get("volume")): backup.snapshot_id
        for backup in backups
        if (tags := parse_tags(backup.tags)).get("kind") == SnapshotKind.VOLUME
    }
    for volume in list_policy_volumes(snapshot):
        backup_id = newest.get((volume.key.project, volume.label), "")
        if volume.policy.target == target and backup_id in damaged_ids:
            yield volume, backup_id
