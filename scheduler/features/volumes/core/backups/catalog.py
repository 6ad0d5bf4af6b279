"""Tags snapshots, and selects those to restore and those to expire by their tags."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.backup_instances import list_instance_ids, read_instance_id
from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_sizes import is_suspect
from dray.cluster.backup_tags import SnapshotKind, format_tags, parse_number, parse_tags
from dray.errors import InvalidRequest, NotFound
from dray.model import ClusterRecord
from dray.restic.selection import select_snapshot
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.volume_records import BackupStatus
from dray.views import Backup, BackupSelection

BEFORE_RESTORE_RETENTION_S: Final = 30 * 86_400.0
_FUTURE_S: Final = 86_400.0  # a backup that is further ahead was dated by a wrong clock

Series = tuple[str, str]
"""The project and label of a volume; both are empty for the cluster's state."""


@dataclass(frozen=True, slots=True)
class _SelectedSnapshot(StoredSnapshot):
    """A snapshot that was selected by time; `warning` names the newer ones that were skipped."""

    warning: str = ""


@dataclass(frozen=True, slots=True)
class _Entry:
    """A snapshot with its parsed tags."""

    snapshot: StoredSnapshot
    tags: Mapping[str, str]

    @property
    def series(self) -> Series:
        return self.tags.get("project", ""), self.tags.get("volume", "")

    @property
    def moment(self) -> str:
        """An id that it shares with the backups that must be restored together with it."""
        return self.tags.get("group", self.snapshot.snapshot_id)


def _parse_entries(snapshots: Iterable[StoredSnapshot]) -> list[_Entry]:
    return [_Entry(snapshot, parse_tags(snapshot.tags)) for snapshot in snapshots]


def _describe_maker(cluster: ClusterRecord) -> dict[str, object]:
    """Return the tags that identify a cluster; its instance is its generation unless named."""
    tags: dict[str, object] = {"cluster": cluster.cluster_id, "generation": cluster.generation}
    instance_id = list_instance_ids(cluster)[-1]
    return tags if instance_id == str(cluster.generation) else {**tags, "instance": instance_id}


def tag_cluster_backup(cluster: ClusterRecord) -> tuple[str, ...]:
    """Return the tags of a backup of the cluster's state."""
    return format_tags(kind=SnapshotKind.CLUSTER, **_describe_maker(cluster))


def tag_volume_backup(
    cluster: ClusterRecord, volume: PolicyVolume, kind: SnapshotKind, group: str = ""
) -> tuple[str, ...]:
    """Return the tags of a volume's backup; `group` is "ID:COUNT" if others share its moment."""
    return format_tags(
        kind=kind,
        project=volume.key.project,
        volume=volume.label,
        **_describe_maker(cluster),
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
        parse_number(tags, "size"),
        is_before_restore=tags.get("kind") == SnapshotKind.BEFORE_RESTORE,
        is_of_other_cluster=not _is_of_cluster(tags, cluster),
        is_suspect=tags.get("kind") == SnapshotKind.VOLUME and is_suspect(tags),
        warning=snapshot.warning if isinstance(snapshot, _SelectedSnapshot) else "",
    )


def _is_of_cluster(tags: Mapping[str, str], cluster: ClusterRecord) -> bool:
    """Return whether this instance made a snapshot, or one that it was restored from."""
    has_same_id = tags.get("cluster") == cluster.cluster_id
    return has_same_id and read_instance_id(tags) in list_instance_ids(cluster)


def select_backup(
    snapshots: Sequence[StoredSnapshot],
    volume: PolicyVolume,
    selection: BackupSelection,
    cluster: ClusterRecord,
) -> StoredSnapshot:
    """Return the backup of a volume that a selection means, from all of its project, oldest first.

    By time, it skips backups whose group is incomplete, since they would not match the other
    volumes; suspect ones, unless all are; and those that `_list_sources` leaves out.

    Raises:
        DrayError: There is none, or the choice is ambiguous.
    """
    entries = _parse_entries(snapshots)
    matches = [entry for entry in entries if entry.tags.get("volume") == volume.label]
    hint = f"`dray volume list-backups {volume.display_name}` lists them"
    if not matches:
        names = sorted({entry.tags.get("volume", "") for entry in entries} - {""})[:10]
        raise NotFound(
            f"{volume.display_name} has no backup",
            hint=f"the project has backups of {', '.join(names)}; if it was renamed, restore one "
            f"of those with `--into {volume.display_name}`"
            if names
            else "",
        )
    if wanted := selection.backup_id:
        if (named := select_snapshot((entry.snapshot for entry in matches), wanted)) is None:
            raise NotFound(f"{volume.display_name} has no backup {wanted[:64]}", hint=hint)
        return named
    sizes = Counter(entry.moment for entry in entries)
    usable = [
        entry
        for entry in matches
        if entry.tags.get("kind") == SnapshotKind.VOLUME
        and ("group" not in entry.tags or entry.moment.endswith(f":{sizes[entry.moment]}"))
    ]
    sources = _list_sources(usable, cluster, volume, f"choose a backup by its id; {hint}")
    suspects = {entry.moment for entry in entries if is_suspect(entry.tags)}
    until_s = math.inf if selection.until_unix_s is None else selection.until_unix_s

    def find_newest(candidates: Iterable[_Entry]) -> StoredSnapshot | None:
        return select_snapshot((entry.snapshot for entry in candidates), until_s)

    good = [[entry for entry in source if entry.moment not in suspects] for source in sources]
    if (chosen := next(filter(None, map(find_newest, (*good, *sources))), None)) is None:
        when = " at or before that time" if usable else ""
        raise NotFound(f"{volume.display_name} has no backup{when}", hint=hint)
    maker = read_instance_id(parse_tags(chosen.tags))
    skipped = {
        "looks as if data was lost": find_newest(
            entry for source in sources for entry in source if entry.moment in suspects
        ),
        "was made by another instance of this cluster, such as a rehearsal": find_newest(
            entry
            for entry in usable
            if entry.tags.get("cluster") == cluster.cluster_id
            and read_instance_id(entry.tags) != maker
            and entry.moment not in suspects
        ),
    }
    warning = "; ".join(
        f"the newer backup {other.snapshot_id[:8]} is skipped: it {reason}"
        for reason, other in skipped.items()
        if other is not None and other.unix_s > chosen.unix_s
    )
    return _SelectedSnapshot(chosen.snapshot_id, chosen.unix_s, chosen.host, chosen.tags, warning)


def _list_sources(
    entries: Sequence[_Entry], cluster: ClusterRecord, volume: PolicyVolume, hint: str
) -> list[list[_Entry]]:
    """Return the backups that a time may select, by instance, in the order of preference.

    Those are this instance and then its ancestors, which may have run on beside it. A cluster
    without any takes those of the only other one, unless that was restored from this one's state.

    Raises:
        InvalidRequest: There are backups, but it would have to guess.
    """
    by_maker: defaultdict[tuple[str, str], list[_Entry]] = defaultdict(list)
    for entry in entries:
        by_maker[entry.tags.get("cluster", ""), read_instance_id(entry.tags)].append(entry)
    line = [(cluster.cluster_id, instance_id) for instance_id in list_instance_ids(cluster)]
    if own := [by_maker[maker] for maker in reversed(line) if maker in by_maker]:
        return own
    if len(by_maker) > 1:
        message = f"several other clusters have backed up {volume.display_name} there"
        raise InvalidRequest(message, hint=hint)
    if any(cluster_id == cluster.cluster_id for cluster_id, _ in by_maker):
        raise InvalidRequest(
            f"only another instance of this cluster, such as a rehearsal, has backed up "
            f"{volume.display_name} there",
            hint=hint,
        )
    return list(by_maker.values())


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
    keep_by_volume: Mapping[Series, int],
    cluster: ClusterRecord,
    *,
    cluster_keep: int | None,
    now_unix_s: float,
    statuses: Mapping[Series, BackupStatus] | None = None,
) -> list[str]:
    """Return the ids of the snapshots that are no longer kept.

    Only those of this instance and generation expire: any other may belong to a cluster that still
    runs. A volume keeps its newest `keep` backups, its newest `keep` good ones, the newest good one
    of each of its copies, and the last verified one. A backup is good unless one of its group is
    suspect, or verifications have failed since it was made.

    Args:
        snapshots: The snapshots of a target, oldest first.
        keep_by_volume: The policies' `keep`. Other volumes keep everything.
        cluster_keep: How many backups of the cluster's state are kept; None: all.
        statuses: The results of the volumes whose verifications count.
    """
    maker = (cluster.cluster_id, str(cluster.generation), list_instance_ids(cluster)[-1])
    expired: list[_Entry] = []
    by_series: defaultdict[Series, list[_Entry]] = defaultdict(list)
    for entry in _parse_entries(reversed(snapshots)):
        tags = entry.tags
        if (tags.get("cluster"), tags.get("generation"), read_instance_id(tags)) != maker:
            continue
        if tags.get("kind") != SnapshotKind.BEFORE_RESTORE:
            by_series[entry.series].append(entry)
        elif now_unix_s - entry.snapshot.unix_s > BEFORE_RESTORE_RETENTION_S:
            expired.append(entry)
    doubted: set[str] = set()
    verified: set[str] = set()
    for series, entries in by_series.items():
        doubted.update(entry.moment for entry in entries if is_suspect(entry.tags))
        if statuses and (status := statuses.get(series)) is not None:
            since_s = status.doubted_since_unix_s or math.inf
            doubted.update(entry.moment for entry in entries if entry.snapshot.unix_s >= since_s)
            verified.update(_find_verified(entries, status))
    for series, entries in by_series.items():
        is_state = entries[0].tags.get("kind") == SnapshotKind.CLUSTER
        if (keep := cluster_keep if is_state else keep_by_volume.get(series)) is not None:
            # One that is dated in the future would otherwise count as the newest for ever.
            dated = [entry for entry in entries if entry.snapshot.unix_s <= now_unix_s + _FUTURE_S]
            surplus = _list_surplus(dated, keep, doubted)
            expired += (entry for entry in surplus if entry.moment not in verified)
    return [entry.snapshot.snapshot_id for entry in expired]


def _find_verified(entries: Sequence[_Entry], status: BackupStatus) -> list[str]:
    """Return the moment of the last verified backup among some, newest first, if it is there."""
    backup_id = legacy.find_verified_backup_id(status, (entry.snapshot for entry in entries))
    return [entry.moment for entry in entries if entry.snapshot.snapshot_id == backup_id]


def _list_surplus(entries: Sequence[_Entry], keep: int, doubted: set[str]) -> Iterator[_Entry]:
    """Yield the backups of one series, newest first, that neither `keep` nor their copy keeps."""
    good = [entry for entry in entries if entry.moment not in doubted]
    # Later items win, so that each copy gets its newest good backup, or else its newest.
    by_copy = {entry.tags.get("copy"): entry for entry in (*entries[::-1], *good[::-1])}
    kept = {entry.snapshot.snapshot_id for entry in (*good[:keep], *by_copy.values())}
    return (entry for entry in entries[keep:] if entry.snapshot.snapshot_id not in kept)
