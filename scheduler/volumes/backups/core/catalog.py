"""Tags snapshots, and selects those to restore and those to expire by their tags."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_tags import SnapshotKind, format_tags, parse_tags
from dray.errors import InvalidRequest, NotFound
from dray.model import ClusterRecord
from dray.restic.selection import select_snapshot
from dray.scheduler.volumes.backups.core.volumes import PolicyVolume
from dray.views import Backup, BackupSelection

__all__ = [
    "describe_snapshot",
    "find_expired",
    "find_group_member",
    "select_backup",
    "tag_cluster_backup",
    "tag_volume_backup",
]

BEFORE_RESTORE_RETENTION_S: Final = 30 * 86_400.0
_DIGITS_MAX: Final = 18


def tag_cluster_backup(cluster: ClusterRecord) -> tuple[str, ...]:
    """Return the tags of a backup of the cluster's state."""
    return format_tags(
        kind=SnapshotKind.CLUSTER, cluster=cluster.cluster_id, generation=cluster.generation
    )


def tag_volume_backup(
    cluster: ClusterRecord, volume: PolicyVolume, kind: SnapshotKind, group: str = ""
) -> tuple[str, ...]:
    """Return the tags of a volume's backup; `group` is "ID:COUNT" if others share its moment."""
    return format_tags(
        kind=kind,
        project=volume.key.project,
        volume=volume.label,
        cluster=cluster.cluster_id,
        generation=cluster.generation,
        copy=int(volume.pin.since_unix_s) if volume.pin else 0,
        **({"group": group} if group else {}),
    )


def describe_snapshot(snapshot: StoredSnapshot, target: str, cluster: ClusterRecord) -> Backup:
    """Return a snapshot as users see it."""
    tags = parse_tags(snapshot.tags)
    return Backup(
        snapshot.snapshot_id,
        snapshot.unix_s,
        tags.get("volume", ""),
        target,
        snapshot.host,
        _parse_number(tags.get("size", "")),
        is_before_restore=tags.get("kind") == SnapshotKind.BEFORE_RESTORE,
        is_of_other_cluster=not _is_of_cluster(tags, cluster),
    )


def _is_of_cluster(tags: Mapping[str, str], cluster: ClusterRecord) -> bool:
    """Return whether this cluster made a snapshot; a later generation is a restored copy of it."""
    generation = _parse_number(tags.get("generation", "")) or 0
    return tags.get("cluster") == cluster.cluster_id and generation <= cluster.generation


def _parse_number(text: str) -> int | None:
    return int(text) if text.isdecimal() and len(text) <= _DIGITS_MAX else None


def select_backup(
    snapshots: Sequence[StoredSnapshot],
    volume: PolicyVolume,
    selection: BackupSelection,
    cluster: ClusterRecord,
) -> StoredSnapshot:
    """Return the backup of a volume that a selection means, from all of its project, oldest first.

    By time, it skips backups whose group is incomplete, since they would not match the other
    volumes; and those of other clusters, unless this one has made none.

    Raises:
        DrayError: There is none, or the id is ambiguous.
    """
    tagged = [(snapshot, parse_tags(snapshot.tags)) for snapshot in snapshots]
    matches = [(item, tags) for item, tags in tagged if tags.get("volume") == volume.label]
    hint = f"`dray volume backups {volume.display_name}` lists them"
    if wanted := selection.backup_id:
        if (named := select_snapshot((item for item, _ in matches), wanted)) is None:
            raise NotFound(f"{volume.display_name} has no backup {wanted[:64]}", hint=hint)
        return named
    sizes = Counter(tags.get("group") for _, tags in tagged)
    usable = [
        (item, tags)
        for item, tags in matches
        if tags.get("kind") == SnapshotKind.VOLUME
        and ("group" not in tags or tags["group"].endswith(f":{sizes[tags['group']]}"))
    ]
    usable = [(item, tags) for item, tags in usable if _is_of_cluster(tags, cluster)] or usable
    if len({tags.get("cluster") for _, tags in usable}) > 1:
        raise InvalidRequest(
            f"several other clusters have backed up {volume.display_name} there",
            hint=f"choose a backup by its id; {hint}",
        )
    until_s = math.inf if selection.until_unix_s is None else selection.until_unix_s
    if (newest := select_snapshot((item for item, _ in usable), until_s)) is None:
        when = " at or before that time" if usable else ""
        raise NotFound(f"{volume.display_name} has no backup{when}", hint=hint if matches else "")
    return newest


def find_group_member(
    snapshots: Iterable[StoredSnapshot], chosen: StoredSnapshot, volume: PolicyVolume
) -> StoredSnapshot | None:
    """Return the backup of another volume that shows the same moment as a chosen one, or None."""
    group = parse_tags(chosen.tags).get("group")
    for snapshot in snapshots if group else ():
        tags = parse_tags(snapshot.tags)
        if (tags.get("group"), tags.get("volume")) == (group, volume.label):
            return snapshot
    return None


def find_expired(
    snapshots: Sequence[StoredSnapshot],
    keep_by_volume: Mapping[tuple[str, str], int],
    cluster: ClusterRecord,
    *,
    cluster_keep: int | None,
    now_unix_s: float,
) -> list[str]:
    """Return the ids of the snapshots that are no longer kept.

    Only those of this cluster and generation expire: a restored cluster may be a rehearsal beside
    the original. The newest backup of each copy of a volume stays too, so that backups of a volume
    that has started empty never displace all those of its lost data.

    Args:
        snapshots: The snapshots of a target, oldest first.
        keep_by_volume: The policies' `keep`, by project and label. Other volumes keep everything.
        cluster: This cluster.
        cluster_keep: How many backups of the cluster's state are kept; None: all.
        now_unix_s: The wall clock.
    """
    expired: list[str] = []
    counts: Counter[tuple[str, str]] = Counter()
    copies: set[tuple[str, ...]] = set()
    for snapshot in reversed(snapshots):
        tags = parse_tags(snapshot.tags)
        if (tags.get("cluster"), tags.get("generation")) != (
            cluster.cluster_id,
            str(cluster.generation),
        ):
            continue
        series, kind = (tags.get("project", ""), tags.get("volume", "")), tags.get("kind")
        if kind == SnapshotKind.BEFORE_RESTORE:
            if now_unix_s - snapshot.unix_s > BEFORE_RESTORE_RETENTION_S:
                expired.append(snapshot.snapshot_id)
            continue
        # One that is dated in the future would otherwise count as the newest for ever.
        counts[series] += snapshot.unix_s <= now_unix_s + 86_400
        keep = cluster_keep if kind == SnapshotKind.CLUSTER else keep_by_volume.get(series)
        copy = (*series, tags.get("copy", ""))
        if keep is not None and counts[series] > keep and copy in copies:
            expired.append(snapshot.snapshot_id)
        copies.add(copy)
    return expired
