"""Makes up the snapshots of a backup target, and the times of a schedule's backups."""

import random

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_tags import SnapshotKind, format_tags
from dray.model import BackupPolicy, ClusterRecord
from dray.scheduler.features.volumes.core.backups import catalog
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import BackupSelection
from tests.support.builders import an_id, node_id

CLUSTER = ClusterRecord(an_id(1))
HOUR_S = 3_600
DAY_S = 86_400
START_S = 1_735_689_600  # 2025-01-01, UTC


def volume(label="data", copy=1):
    """Return a volume of shop; `copy` changes when it starts on another node."""
    pin = VolumePin("shop", f"shop_{label}", node_id(1), copy)
    return PolicyVolume(VolumeKey("shop", pin.volume), label, BackupPolicy(label, "s3"), pin)


def backup(time, label="data", *, cluster=CLUSTER, kind=SnapshotKind.VOLUME, copy=1, **more):
    """Return a snapshot whose id is its label and time; `more` are a group and further tags."""
    tags = catalog.tag_volume_backup(cluster, volume(label, copy), kind, more.pop("group", ""))
    return StoredSnapshot(f"{label}{time}", time, "n1", (*tags, *format_tags(**more)[1:]))


def empty(time, label="data", **more):
    """Return a suspect backup."""
    return backup(time, label, size=0, expected=10, **more)


def select(snapshots, until=None, *, backup_id="", cluster=CLUSTER):
    """Return the id of the selected backup of shop/data."""
    selection = BackupSelection(backup_id, until)
    return catalog.select_backup(snapshots, volume(), selection, cluster).snapshot_id


def list_hourly_times(seed: int, days: int) -> list[int]:
    """Return the times of hourly backups, oldest first, with outages of hours, days and weeks."""
    rng = random.Random(seed)
    hours = set(range(days * 24))
    for length_max, count in ((6, 40), (4 * 24, 8), (45 * 24, 2)):
        for _ in range(count):
            start = rng.randrange(1, (days - 50) * 24)
            hours -= set(range(start, start + rng.randint(length_max // 2, length_max)))
    return [START_S + hour * HOUR_S + rng.randrange(300) for hour in sorted(hours)]
