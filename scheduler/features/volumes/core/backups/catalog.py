"""Tags snapshots, and selects those to restore by their tags."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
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
from dray.views import Backup, BackupSelection

_CLOCK_SKEW_MAX_S: Final = 300.0

Series = tuple[str, str]
"""The project and label of a volume; both are empty for the cluster's state."""


@dataclass(frozen=True, slots=True)
class _SelectedSnapshot(StoredSnapshot):
    """A snapshot that was selected by time; `warning` names the newer ones that were skipped."""

    warning: str = ""


@dataclass(frozen=True, slots=True)
class Entry:
    """A snapshot with its parsed tags."""

    snapshot: StoredSnapshot
    tags: Mapping[str, str]

    @property
    def series(self) -> Series:
        """The volume that it is a backup of."""
        return self.tags.get("project", ""), self.tags.get("volume", "")

    @property
    def moment(self) -> str:
        """An id that it shares with the backups that must be restored together with it."""
        return self.tags.get("group", self.snapshot.snapshot_id)

    @property
    def expiring_generation(self) -> str | None:
        """The generation of the cluster that may expire it; None: a user has made it."""
        return self.tags.get("automatic", self.tags.get("generation"))

    @property
    def corrected_unix_s(self) -> float:
        """Its time, or when the leader started it if the node's clock was behind."""
        started_s, own_s = parse_number(self.tags, "started") or 0, self.snapshot.unix_s
        return started_s if started_s > own_s + _CLOCK_SKEW_MAX_S else own_s

    def is_complete(self, sizes: Mapping[str, int]) -> bool:
        """Return whether its whole group is there, given the number of backups of each moment."""
        return "group" not in self.tags or self.moment.endswith(f":{sizes[self.moment]}")


def parse_entries(snapshots: Iterable[StoredSnapshot]) -> list[Entry]:
    """Return snapshots with their parsed tags."""
    return [Entry(snapshot, parse_tags(snapshot.tags)) for snapshot in snapshots]


def _describe_maker(cluster: ClusterRecord, *, is_manual: bool) -> dict[str, object]:
    """Return the tags that identify a cluster, and say whether a user has asked for the backup.

    Release 904913595 has the tag `generation` instead of `manual` or `automatic`. It restores
    backups without that tag but never expires them, so a rollback of dray deletes none.
    """
    return {
        "cluster": cluster.cluster_id,
        "instance": list_instance_ids(cluster)[-1],
        "manual" if is_manual else "automatic": cluster.generation,
    }


def format_start_tag(now_unix_s: float) -> str:
    """Return the tag with the leader's time; a snapshot's own is that of its node."""
    return f"started={int(now_unix_s)}"


def tag_cluster_backup(cluster: ClusterRecord, *, is_manual: bool = False) -> tuple[str, ...]:
    """Return the tags of a backup of the cluster's state."""
    return format_tags(kind=SnapshotKind.CLUSTER, **_describe_maker(cluster, is_manual=is_manual))


def tag_volume_backup(
    cluster: ClusterRecord,
    volume: PolicyVolume,
    kind: SnapshotKind,
    group: str = "",
    *,
    is_manual: bool = False,
) -> tuple[str, ...]:
    """Return the tags of a volume's backup; `group` is "ID:COUNT" if others share its moment."""
    return format_tags(
        kind=kind,
        project=volume.key.project,
        volume=volume.label,
        **_describe_maker(cluster, is_manual=is_manual),
        copy=int(volume.pin.since_unix_s) if volume.pin else 0,
        **({"group": group} if group else {}),
    )


def describe_snapshot(
    snapshot: StoredSnapshot, target: str, cluster: ClusterRecord, damaged_ids: Collection[str] = ()
) -> Backup:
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
        is_manual="manual" in tags,
        project=tags.get("project", ""),
        is_damaged=snapshot.snapshot_id in damaged_ids,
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
    damaged_ids: Collection[str] = (),
) -> StoredSnapshot:
    """Return the backup of a volume that a selection means, from all of its project, oldest first.

    By time, it skips backups whose group is incomplete, since they would not match the other
    volumes; suspect and damaged ones, unless all are; and those that `_list_sources` leaves out.

    Raises:
        DrayError: There is none, or the choice is ambiguous.
    """
    entries = parse_entries(snapshots)
    matches = [entry for entry in entries if entry.tags.get("volume") == volume.label]
    hint = f"`dray volume list-backups {volume.display_name}` lists them"
    if not matches:
        raise _build_no_backup_error(entries, volume)
    if wanted := selection.backup_id:
        if (named := select_snapshot((entry.snapshot for entry in matches), wanted)) is None:
            raise NotFound(f"{volume.display_name} has no backup {wanted[:64]}", hint=hint)
        return named
    sizes = Counter(entry.moment for entry in entries)
    usable = [
        entry
        for entry in matches
        if entry.tags.get("kind") == SnapshotKind.VOLUME and entry.is_complete(sizes)
    ]
    sources = _list_sources(usable, cluster, volume, f"choose a backup by its id; {hint}")
    suspects = {entry.moment for entry in entries if is_suspect(entry.tags)}
    damaged = {entry.moment for entry in entries if entry.snapshot.snapshot_id in damaged_ids}
    doubted = suspects | damaged
    until_s = math.inf if selection.until_unix_s is None else selection.until_unix_s

    def find_newest(candidates: Iterable[Entry]) -> StoredSnapshot | None:
        return select_snapshot((entry.snapshot for entry in candidates), until_s)

    good = [[entry for entry in source if entry.moment not in doubted] for source in sources]
    if (chosen := next(filter(None, map(find_newest, (*good, *sources))), None)) is None:
        when = " at or before that time" if usable else ""
        raise NotFound(f"{volume.display_name} has no backup{when}", hint=hint)
    maker = read_instance_id(parse_tags(chosen.tags))
    skipped = {
        "looks as if data was lost": find_newest(
            entry for source in sources for entry in source if entry.moment in suspects
        ),
        "is damaged": find_newest(
            entry for source in sources for entry in source if entry.moment in damaged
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


def _build_no_backup_error(entries: Iterable[Entry], volume: PolicyVolume) -> NotFound:
    names = sorted({entry.tags.get("volume", "") for entry in entries} - {""})[:10]
    hint = (
        f"the project has backups of {', '.join(names)}; if it was renamed, restore one "
        f"of those with `--into {volume.display_name}`"
    )
    return NotFound(f"{volume.display_name} has no backup", hint=hint if names else "")


def _list_sources(
    entries: Sequence[Entry], cluster: ClusterRecord, volume: PolicyVolume, hint: str
) -> list[list[Entry]]:
    """Return the backups that a time may select, by instance, in the order of preference.

    Those are this instance and then its ancestors, which may have run on beside it. A cluster
    without any takes those of the only other one, unless that was restored from this one's state.

    Raises:
        InvalidRequest: There are backups, but it would have to guess.
    """
    by_maker: defaultdict[tuple[str, str], list[Entry]] = defaultdict(list)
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
