"""Which backup a restore gets, which backups expire, and when the next one is due."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_tags import SnapshotKind, format_tags, parse_tags
from dray.errors import InvalidRequest, NotFound
from dray.model import BackupPolicy, ClusterRecord
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.volumes.backups.core import catalog
from dray.scheduler.volumes.backups.core.history import is_due, record_failure
from dray.scheduler.volumes.backups.core.volumes import PolicyVolume
from dray.views import BackupSelection, RunHistory
from tests.builders import an_id, node_id

CLUSTER, OTHER = ClusterRecord(an_id(1)), ClusterRecord(an_id(2))
RESTORED = replace(CLUSTER, generation=2)
DAY_S = 86_400


def volume(label="data", copy=1):
    """Return a volume of shop; `copy` changes when it starts on another node."""
    pin = VolumePin("shop", f"shop_{label}", node_id(1), copy)
    return PolicyVolume(VolumeKey("shop", pin.volume), label, BackupPolicy(label, "s3"), pin)


def backup(time, label="data", *, cluster=CLUSTER, kind=SnapshotKind.VOLUME, copy=1, group=""):
    """Return a snapshot whose id is its label and time."""
    tags = catalog.tag_volume_backup(cluster, volume(label, copy), kind, group)
    return StoredSnapshot(f"{label}{time}", time, "n1", tags)


def select(snapshots, until=None, *, backup_id="", cluster=CLUSTER):
    """Return the id of the selected backup of shop/data."""
    selection = BackupSelection(backup_id, until)
    return catalog.select_backup(snapshots, volume(), selection, cluster).snapshot_id


def expire(snapshots, keep, now=100):
    """Return the ids that expire if shop/data has this `keep`."""
    keeps = {("shop", "data"): keep}
    return sorted(catalog.find_expired(snapshots, keeps, CLUSTER, cluster_keep=1, now_unix_s=now))


def test_tags_are_a_stored_format():
    """Users select by them with plain restic, and later releases must find these backups."""
    assert backup(5, "/srv/my db,1", group="ab:2").tags == (
        *("dray", "kind=volume", "project=shop", "volume=/srv/my%20db%2C1"),
        *(f"cluster={an_id(1)}", "generation=1", "copy=1", "group=ab:2"),
    )
    assert parse_tags(format_tags(volume="/srv/é ~=,"))["volume"] == "/srv/é ~=,"


def test_a_time_selects_the_newest_backup_that_is_not_later():
    """A time copied from the listing has no fraction."""
    snapshots = [backup(10), backup(20.7), backup(25, "wal"), backup(30)]
    assert [select(snapshots, until) for until in (19, 20, None)] == [
        "data10",
        "data20.7",
        "data30",
    ]
    with pytest.raises(NotFound, match="at or before"):
        select(snapshots, 9)


@pytest.mark.parametrize(
    "newest",
    [
        backup(20, kind=SnapshotKind.BEFORE_RESTORE),
        backup(20, cluster=OTHER),
        backup(20, cluster=RESTORED),
        backup(20, group="b:2"),
    ],
    ids=["replaced data", "another cluster", "a rehearsal", "half of a group"],
)
def test_some_backups_are_selected_only_by_id(newest):
    """Each would silently restore the wrong data."""
    snapshots = [backup(10, group="a:2"), backup(10, "wal", group="a:2"), newest]
    assert select(snapshots) == "data10"
    assert select(snapshots, backup_id="data2") == "data20"


def test_a_new_cluster_uses_the_backups_of_one_other():
    """With several, it would have to guess."""
    new = ClusterRecord(an_id(3))
    assert select([backup(10)], cluster=new) == select([backup(10)], cluster=RESTORED) == "data10"
    with pytest.raises(InvalidRequest, match="several other clusters"):
        select([backup(10), backup(20, cluster=OTHER)], cluster=new)


def test_only_what_a_policy_of_this_cluster_covers_expires():
    """Removed projects, other clusters and the original of a rehearsal keep everything."""
    kept = [
        backup(1, "old"),
        backup(2, "old"),
        backup(3, cluster=OTHER),
        backup(4, cluster=RESTORED),
    ]
    states = [
        StoredSnapshot(f"state{n}", n, "", catalog.tag_cluster_backup(CLUSTER)) for n in (5, 6)
    ]
    assert expire([*kept, *states, *map(backup, (7, 8, 9))], keep=2) == ["data7", "state5"]


def test_a_volume_that_started_empty_does_not_displace_its_last_good_backup():
    """Nor does a backup from a wrong clock count as one of the newest."""
    snapshots = [backup(1), backup(2), *(backup(time, copy=2) for time in (3, 4, 5))]
    assert expire(snapshots, keep=2) == ["data1", "data3"]
    assert expire([backup(1), backup(2), backup(9 * DAY_S)], keep=1) == ["data1"]


def test_replaced_data_is_kept_for_30_days():
    """Trying many backups in a row must not lose the data from before the first restore."""
    snapshots = [backup(day * DAY_S, kind=SnapshotKind.BEFORE_RESTORE) for day in range(1, 9)]
    assert expire(snapshots, keep=1, now=31.5 * DAY_S) == [f"data{DAY_S}"]


def test_the_newest_backups_never_expire():
    """Whatever else the repository has."""
    rng = random.Random(1)
    for _ in range(300):
        snapshots = [
            backup(
                time,
                rng.choice(["data", "wal"]),
                cluster=rng.choice([CLUSTER, CLUSTER, OTHER]),
                kind=rng.choice([SnapshotKind.VOLUME] * 3 + [SnapshotKind.BEFORE_RESTORE]),
                copy=rng.randint(1, 3),
            )
            for time in range(rng.randint(0, 30))
        ]
        wanted = {"volume=data", "kind=volume", f"cluster={an_id(1)}"}
        own = [item.snapshot_id for item in snapshots if wanted <= set(item.tags)]
        keep = rng.randint(1, 5)
        expired = expire(snapshots, keep)
        assert set(expired) <= set(own[:-keep])
        assert len(own) - len(expired) <= keep + 2


def due(history, now, since=0.0, retries_max=None):
    """Return whether a daily run is due."""
    daily = Schedule.parse("0 0 * * *")
    return is_due(daily, history, since_unix_s=since, now_unix_s=now, retries_max=retries_max)


def test_a_missed_time_is_caught_up_once():
    """A new policy waits for its first time, and a wrong clock does not stop backups."""
    assert not due(RunHistory(), DAY_S - 1, since=5)
    assert due(RunHistory(), 9.5 * DAY_S, since=5)
    assert not due(RunHistory(9.5 * DAY_S), 9.9 * DAY_S)
    assert due(RunHistory(900 * DAY_S), 9.5 * DAY_S, since=5)


def test_failures_are_retried_less_and_less_often():
    """Each try may pause a database."""
    history, now, delays = RunHistory(DAY_S), DAY_S + 1, []
    for _ in range(5):
        history, failed = record_failure(history, "full", now), now
        while not due(history, now):
            now += 20
        delays.append(now - failed)
    assert delays == [60, 300, 900, 3_600, 3_600]
    assert history.succeeded_unix_s == DAY_S
    assert not due(history, now, retries_max=2)
    assert not due(history, now, since=now)  # that try's result could not be stored
