"""Decides which snapshots of a backup target have expired, or go on a user's request."""

from __future__ import annotations

import datetime
import math
import re
import zoneinfo
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from dray.cluster.backup_instances import list_instance_ids, read_instance_id
from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_sizes import is_suspect
from dray.cluster.backup_tags import SnapshotKind
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import BackupPolicy, ClusterRecord, Retention
from dray.restic.selection import select_snapshot
from dray.restic.snapshots import SNAPSHOT_ID_PATTERN
from dray.scheduler.features.volumes.core.backups.catalog import Entry, Series, parse_entries
from dray.scheduler.features.volumes.core.backups.retention import select_kept
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.volume_records import BackupStatus

BEFORE_RESTORE_RETENTION_S: Final = 30 * 86_400.0
REMOVED_IDS_MAX: Final = 100  # in one request
_FUTURE_S: Final = 86_400.0  # a backup that is further ahead was dated by a wrong clock


def find_expired(
    snapshots: Sequence[StoredSnapshot],
    policies: Mapping[Series, BackupPolicy],
    cluster: ClusterRecord,
    *,
    cluster_retention: Retention,
    now_unix_s: float,
    statuses: Mapping[Series, BackupStatus] | None = None,
    damaged_ids: Collection[str] = (),
) -> list[str]:
    """Return the ids of the snapshots that are no longer kept.

    Only those that a schedule of this instance and generation has made expire: any other may belong
    to a cluster that still runs. Backups of one moment stay while any of them is kept, since a time
    selects only complete groups.

    Args:
        snapshots: The snapshots of a target, oldest first.
        policies: The volumes' policies. Other volumes keep everything.
        cluster_retention: That of the cluster's state.
        statuses: The results of the volumes whose verifications count.
        damaged_ids: The snapshots that cannot be restored.
    """
    maker = (cluster.cluster_id, str(cluster.generation), list_instance_ids(cluster)[-1])
    expired: list[Entry] = []
    by_series: defaultdict[Series, list[Entry]] = defaultdict(list)
    for entry in parse_entries(reversed(snapshots)):
        tags = entry.tags
        if (tags.get("cluster"), entry.expiring_generation, read_instance_id(tags)) != maker:
            continue
        if tags.get("kind") != SnapshotKind.BEFORE_RESTORE:
            by_series[entry.series].append(entry)
        elif now_unix_s - entry.corrected_unix_s > BEFORE_RESTORE_RETENTION_S:
            expired.append(entry)
    doubted = _find_doubted(by_series, statuses or {}, frozenset(damaged_ids))
    sizes = Counter(entry.moment for entries in by_series.values() for entry in entries)
    kept: set[str] = set()
    candidates: list[Entry] = []
    for series, entries in by_series.items():
        if entries[0].tags.get("kind") == SnapshotKind.CLUSTER:
            retention, timezone = cluster_retention, ""
        elif (policy := policies.get(series)) is not None:
            retention, timezone = policy.retention, policy.timezone
        else:
            continue
        # One that is dated in the future would otherwise count as the newest for ever.
        dated = [entry for entry in entries if entry.snapshot.unix_s <= now_unix_s + _FUTURE_S]
        good = [entry for entry in dated if entry.moment not in doubted]
        whole = [entry for entry in good if entry.is_complete(sizes)]
        # Each list has the whole retention, so that no backup displaces a better one.
        for choice in (dated, good, whole):
            kept.update(_list_kept(choice, retention, _load_zone(timezone), now_unix_s))
        kept.update(_list_last_of_copies(dated, good))
        if statuses and (status := statuses.get(series)) is not None:
            kept.update(_find_verified(entries, status))
        candidates += dated
    expired += (entry for entry in candidates if entry.moment not in kept)
    return [entry.snapshot.snapshot_id for entry in expired]


def _list_kept(
    entries: Sequence[Entry], retention: Retention, zone: datetime.tzinfo, now_unix_s: float
) -> Iterator[str]:
    """Yield the moments that are kept by the nodes' clocks or the leader's; either may be wrong."""
    by_node = [(entry.snapshot.unix_s, entry.moment) for entry in entries]
    by_leader = [(entry.corrected_unix_s, entry.moment) for entry in entries]
    by_leader.sort(key=lambda date: date[0], reverse=True)
    for dates in (by_node,) if by_leader == by_node else (by_node, by_leader):
        indexes = select_kept([time_s for time_s, _ in dates], retention, zone, now_unix_s)
        yield from (dates[index][1] for index in indexes)


def _find_doubted(
    by_series: Mapping[Series, Sequence[Entry]],
    statuses: Mapping[Series, BackupStatus],
    damaged_ids: Collection[str],
) -> set[str]:
    """Return the moments with a backup that is suspect or damaged, or whose verifications fail."""
    doubted: set[str] = set()
    for series, entries in by_series.items():
        doubted.update(
            entry.moment
            for entry in entries
            if is_suspect(entry.tags) or entry.snapshot.snapshot_id in damaged_ids
        )
        if (status := statuses.get(series)) is not None:
            since_s = status.doubted_since_unix_s or math.inf
            doubted.update(entry.moment for entry in entries if entry.snapshot.unix_s >= since_s)
    return doubted


def _find_verified(entries: Sequence[Entry], status: BackupStatus) -> list[str]:
    """Return the moment of the last verified backup among some, newest first, if it is there."""
    backup_id = legacy.find_verified_backup_id(status, (entry.snapshot for entry in entries))
    return [entry.moment for entry in entries if entry.snapshot.snapshot_id == backup_id]


def _list_last_of_copies(entries: Sequence[Entry], good: Sequence[Entry]) -> Iterator[str]:
    """Yield the moment of each volume copy's newest good backup, or else of its newest."""
    by_copy = {entry.tags.get("copy"): entry for entry in (*entries[::-1], *good[::-1])}
    return (entry.moment for entry in by_copy.values())


def _load_zone(name: str) -> datetime.tzinfo:
    try:
        return zoneinfo.ZoneInfo(name) if name else datetime.UTC
    except OSError, ValueError, zoneinfo.ZoneInfoNotFoundError:  # the schedule then uses UTC too
        return datetime.UTC


def select_removed(
    snapshots: Sequence[StoredSnapshot],
    backup_ids: Sequence[str],
    protected: Collection[Series],
    damaged_ids: Collection[str] = (),
) -> list[StoredSnapshot]:
    """Return the snapshots that some ids name, and the rest of their groups.

    Args:
        protected: The volumes that are shown as backed up to this target.
        damaged_ids: The snapshots that cannot be restored, and so do not count as left.

    Raises:
        DrayError: An id names no backup or several, or a protected volume would have none left.
    """
    if not 1 <= len(backup_ids) <= REMOVED_IDS_MAX:
        raise InvalidRequest(f"name 1 to {REMOVED_IDS_MAX} backups")
    hint = "`dray volume list-backups PROJECT` and `dray backup-target ls NAME` list the ids"
    named = []
    for backup_id in backup_ids:
        if not re.fullmatch(SNAPSHOT_ID_PATTERN, backup_id):
            raise InvalidRequest(f"{backup_id[:70]!r} is not the id of a backup", hint=hint)
        if (snapshot := select_snapshot(snapshots, backup_id)) is None:
            raise NotFound(f"the target has no backup {backup_id}", hint=hint)
        named.append(snapshot)
    moments = {entry.moment for entry in parse_entries(named)}
    entries = parse_entries(snapshots)
    removed = [entry for entry in entries if entry.moment in moments]
    left = {
        entry.series
        for entry in entries
        if entry.moment not in moments and entry.tags.get("kind") == SnapshotKind.VOLUME
        if entry.snapshot.snapshot_id not in damaged_ids
    }
    for entry in removed:
        if entry.series in protected and entry.series not in left:
            name = "/".join(entry.series)
            raise FailedPrecondition(
                f"{name} would have no backup left",
                hint=f"first make one with `dray volume backup {name}`",
            )
    return [entry.snapshot for entry in removed]
