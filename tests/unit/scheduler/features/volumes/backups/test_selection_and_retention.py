"""Which backup a restore gets, which backups expire, and when the next one is due."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from dray.cluster.backup_instances import continue_instance, format_instance_id, list_instance_ids
from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_sizes import describe_shrinkage, is_suspect, select_references
from dray.cluster.backup_tags import SnapshotKind, format_tags, parse_tags
from dray.errors import InvalidRequest, NotFound
from dray.model import BackupPolicy, ClusterRecord, Retention
from dray.scheduler.features.volumes.core.backups import catalog
from dray.scheduler.features.volumes.core.backups.expiry import find_expired
from dray.scheduler.features.volumes.core.backups.history import is_due, record_failure
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.store.core.volume_records import BackupStatus
from dray.views import Backup, BackupSelection, RunHistory
from tests.support.backup_history import CLUSTER, DAY_S, backup, empty, select, volume
from tests.support.builders import an_id

OTHER = ClusterRecord(an_id(2))
RESTORED = replace(CLUSTER, generation=2)


def recover(cluster, instance_id=""):
    """Return a cluster after a restore as that instance, or after a quorum recovery."""
    return replace(continue_instance(cluster, instance_id), generation=cluster.generation + 1)


def warn(snapshots, until=None, cluster=CLUSTER):
    """Return the warning that comes with the selected backup of shop/data."""
    chosen = catalog.select_backup(snapshots, volume(), BackupSelection("", until), cluster)
    return catalog.describe_snapshot(chosen, "s3", cluster).warning


def expire(snapshots, keep, now=100, cluster=CLUSTER, **status):
    """Return the ids that expire if shop/data and shop/wal have this `keep`."""
    keeps = {("shop", name): BackupPolicy(name, "s3", keep=keep) for name in ("data", "wal")}
    statuses = {("shop", "data"): BackupStatus("shop", "shop_data", "", **status)}
    return sorted(
        find_expired(
            snapshots,
            keeps,
            cluster,
            cluster_retention=Retention(1),
            now_unix_s=now,
            statuses=statuses,
        )
    )


def test_the_restic_tag_format_is_stable():
    """Users select by them with plain restic, and later releases must find these backups."""
    assert backup(5, "/srv/my db,1", group="ab:2").tags == (
        *("dray", "kind=volume", "project=shop", "volume=/srv/my%20db%2C1"),
        *(f"cluster={an_id(1)}", "instance=1", "automatic=1", "copy=1", "group=ab:2"),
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
def test_pre_restore_foreign_and_partial_group_backups_are_selected_only_by_id(newest):
    """Each would silently restore the wrong data."""
    snapshots = [backup(10, group="a:2"), backup(10, "wal", group="a:2"), newest]
    assert select(snapshots) == "data10"
    assert select(snapshots, backup_id="data2") == "data20"


def test_a_new_cluster_selects_foreign_backups_only_from_a_single_cluster():
    """With several, it would have to guess."""
    new = ClusterRecord(an_id(3))
    assert select([backup(10)], cluster=new) == select([backup(10)], cluster=RESTORED) == "data10"
    with pytest.raises(InvalidRequest, match="several other clusters"):
        select([backup(10), backup(20, cluster=OTHER)], cluster=new)


def test_only_backups_under_this_clusters_policies_expire():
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


def test_retention_keeps_an_earlier_copys_last_backup_and_ignores_future_dates():
    """Nor does a backup from a wrong clock count as one of the newest."""
    snapshots = [backup(1), backup(2), *(backup(time, copy=2) for time in (3, 4, 5))]
    assert expire(snapshots, keep=2) == ["data1", "data3"]
    assert expire([backup(1), backup(2), backup(9 * DAY_S)], keep=1) == ["data1"]


def test_pre_restore_backups_are_kept_for_30_days():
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
        expired = [name for name in expire(snapshots, keep) if name.startswith("data")]
        assert set(expired) <= set(own[:-keep])
        assert len(own) - len(expired) <= keep + 2


def test_retention_age_and_clock_skew_boundaries_are_exact():
    """Replaced data stays for 30 days, and a clock may be one day ahead."""
    replaced = [backup(0, kind=SnapshotKind.BEFORE_RESTORE)]
    assert expire(replaced, 1, now=30 * DAY_S) == []
    assert expire(replaced, 1, now=30 * DAY_S + 1) == ["data0"]
    assert expire([backup(1), backup(100 + DAY_S)], 1) == ["data1"]
    assert expire([backup(1), backup(101 + DAY_S)], 1) == []


def test_a_snapshot_is_described_by_its_tags():
    """Replaced data is never suspect, and a size that is no number is unknown."""
    assert catalog.describe_snapshot(empty(5), "s3", CLUSTER) == Backup(
        "data5", 5, "data", "s3", "n1", 0, is_suspect=True, project="shop"
    )
    replaced = backup(5, kind=SnapshotKind.BEFORE_RESTORE, size=0)
    assert catalog.describe_snapshot(replaced, "s3", OTHER) == Backup(
        "data5",
        5,
        "data",
        "s3",
        "n1",
        0,
        is_before_restore=True,
        is_of_other_cluster=True,
        project="shop",
    )
    sizes = [backup(5, size=size) for size in ("9" * 18, "9" * 19, "-1")]
    described = [catalog.describe_snapshot(item, "s3", CLUSTER).size_bytes for item in sizes]
    assert described == [10**18 - 1, None, None]


def test_find_group_member_returns_the_other_volumes_backup_of_the_same_group():
    """Backups without a group have no members."""
    snapshots = [backup(1, "wal"), backup(2, "wal", group="a:2"), backup(3, group="b:2")]
    snapshots.append(backup(3, "wal", group="b:2"))
    assert catalog.find_group_member(snapshots, snapshots[2], volume("wal")) == snapshots[3]
    assert catalog.find_group_member(snapshots, backup(1), volume("wal")) is None


def test_an_id_selects_only_among_the_backups_of_the_volume():
    """Otherwise a typing error would restore another volume's files."""
    with pytest.raises(NotFound, match="no backup wal1"):
        select([backup(1, "wal"), backup(2)], backup_id="wal1")


@pytest.mark.parametrize(
    ("size", "expected", "verdict"),
    [
        (0, 1, True),
        (0, 0, False),
        (0, "", True),
        (1, "", False),
        ("", 9_000, False),
        (1, 4_095, False),
        (1, 4_096, True),
        (2_999, 9_000, True),
        (3_000, 9_000, False),
    ],
)
def test_a_backup_is_suspect_if_empty_or_below_a_third_of_the_expected_size(
    size, expected, verdict
):
    """Only one that was compared with earlier ones is reported."""
    tags = {"size": str(size), "expected": str(expected)}
    assert is_suspect(tags) is verdict
    assert bool(describe_shrinkage(tags)) is (verdict and bool(expected))


def test_the_shrinkage_warning_has_both_sizes_and_the_accept_size_command():
    """The sizes are rounded."""
    warning = describe_shrinkage(parse_tags(backup(1, size=1_023, expected=2**50).tags))
    assert "has only 1.0 KiB, but earlier ones had 1.0 PiB" in warning
    assert warning.endswith("`dray volume backup --accept-size shop/data`")
    assert "is empty, but earlier ones had 1.0 KiB" in describe_shrinkage(
        {"size": "0", "expected": "1024"}
    )


def test_size_references_are_the_last_three_good_backups_since_accept_size():
    """Those of other volumes and of a rehearsal do not count; those of an ancestor do."""

    def compare(*snapshots, instance_ids=("1",)):
        references = select_references(snapshots, parse_tags(backup(99).tags), instance_ids)
        return [item.unix_s for item in references]

    good = [backup(time, size=10, expected=10) for time in (1, 2, 3, 4)]
    others = [backup(6, "wal"), backup(7, cluster=OTHER), backup(8, cluster=RESTORED)]
    assert compare(*good, empty(5), *others) == [4, 3, 2]
    assert compare(*good, backup(5, size=0, expected=0), backup(6, size=1, expected=1)) == [6, 5]
    own = backup(0, cluster=RESTORED, size=10, expected=10)
    assert compare(own, *good, instance_ids=("1", "2")) == [0, 4, 3]


def test_suspect_backups_do_not_make_good_ones_expire():
    """At most twice `keep` stay, and an accepted size ends that."""
    snapshots = [*map(backup, (1, 2, 3)), *map(empty, (4, 5, 6))]
    assert expire(snapshots, keep=2) == ["data1", "data4"]
    snapshots += (backup(time, size=0, expected=0) for time in (7, 8))
    assert expire(snapshots, keep=2) == [f"data{time}" for time in range(1, 7)]


def test_an_earlier_copy_keeps_its_newest_good_backup():
    """Or its newest one, if all are suspect."""
    snapshots = [backup(1), backup(2), empty(3), empty(4, copy=2), empty(5, copy=2)]
    assert expire([*snapshots, backup(6, copy=3)], keep=1) == ["data1", "data3", "data4"]


def test_a_group_is_kept_and_selected_as_a_whole():
    """A database's files are useless with the log of another moment."""
    snapshots = [backup(1, group="a:2"), backup(1, "wal", group="a:2")]
    snapshots += [backup(2, group="b:2"), empty(2, "wal", group="b:2")]
    assert expire(snapshots, keep=1) == []
    assert select(snapshots) == "data1"
    snapshots += [backup(3, group="c:2"), backup(3, "wal", group="c:2")]
    assert expire(snapshots, keep=1, verified_backup_id="data1") == ["data2", "wal2"]


def test_selecting_by_time_skips_suspect_backups_with_a_warning():
    """They are selected by id, or if there is no other."""
    snapshots = [empty(1), backup(2), empty(3), empty(4)]
    assert [select(snapshots, until) for until in (1, 3, None)] == ["data1", "data2", "data2"]
    assert select(snapshots, backup_id="data4") == "data4"
    assert "data4 is skipped: it looks as if data was lost" in warn(snapshots)
    assert "data3 is skipped" in warn(snapshots, 3)
    assert warn(snapshots, 2) == warn(snapshots, 1) == ""


def test_backups_that_fail_verification_do_not_make_earlier_ones_expire():
    """The last verified one stays too; earlier releases recorded only when that was."""
    snapshots = [backup(time) for time in range(1, 6)]
    assert expire(snapshots, 1, doubted_since_unix_s=3) == ["data1", "data3", "data4"]
    assert expire(snapshots, 1, doubted_since_unix_s=4, verified_backup_id="data1") == [
        *("data2", "data4")
    ]
    assert expire(snapshots, 1, verifications=RunHistory(3)) == ["data1", "data2", "data4"]
    assert expire(snapshots, 3, verifications=RunHistory(2), verified_backup_id="x") == [
        *("data1", "data2")
    ]


def test_backups_of_a_test_restore_stay_separate_from_production():
    """Although all three have one id and one generation."""
    production, rehearsal, recovered = (recover(CLUSTER, name) for name in ("", "r1", "r2"))
    snapshots = [backup(1), *(backup(time, cluster=production) for time in (2, 3))]
    snapshots += (backup(time, cluster=rehearsal) for time in (4, 5))
    for cluster in (production, recovered):
        assert select(snapshots, cluster=cluster) == "data3"
        assert "data5 is skipped: it was made by another instance" in warn(snapshots, None, cluster)
        assert catalog.describe_snapshot(snapshots[-1], "s3", cluster).is_of_other_cluster
        with pytest.raises(InvalidRequest, match="only another instance"):
            select(snapshots[3:], cluster=cluster)
    expired = [expire(snapshots, 1, cluster=item) for item in (production, rehearsal, recovered)]
    assert expired == [["data2"], ["data4"], []]
    with pytest.raises(InvalidRequest, match="several other clusters"):
        select(snapshots, cluster=OTHER)
    assert warn([backup(1), backup(2, cluster=OTHER)]) == ""


def test_a_recovered_cluster_selects_its_ancestors_backups_but_prefers_its_own():
    """Also those after later quorum recoveries; but it prefers its own, if an ancestor runs on."""
    first = recover(RESTORED, "r1")
    second = recover(recover(first), "r2")
    assert list_instance_ids(second) == ("1", "2", "r1", "r2")
    snapshots = [backup(1), backup(2, cluster=RESTORED)]
    snapshots += [backup(3, cluster=recover(recover(recover(first)))), backup(4, cluster=second)]
    snapshots += [backup(5, cluster=first)]
    chosen = [select(snapshots, until, cluster=second) for until in (1, 2, 3, None)]
    assert chosen == ["data1", "data2", "data3", "data4"]
    assert not catalog.describe_snapshot(snapshots[2], "s3", second).is_of_other_cluster
    assert catalog.tag_cluster_backup(second)[-2:] == ("instance=r2", "automatic=5")


def test_a_cluster_keeps_only_its_256_newest_instance_ids():
    """The oldest are dropped."""
    old = replace(CLUSTER, generation=300)
    assert list_instance_ids(old)[0] == "45"
    assert continue_instance(old, "r").instance_ids == (*map(str, range(46, 301)), "r")
    assert format_instance_id(DAY_S + 60, b"\x01") == "restored-1970-01-02T00:01Z-01"


def due(history, now, since=0.0, retries_max=None):
    """Return whether a daily run is due."""
    daily = Schedule.parse("0 0 * * *")
    return is_due(daily, history, since_unix_s=since, now_unix_s=now, retries_max=retries_max)


def test_a_missed_scheduled_backup_is_due_once():
    """A new policy waits for its first time, and a wrong clock does not stop backups."""
    assert not due(RunHistory(), DAY_S - 1, since=5)
    assert due(RunHistory(), 9.5 * DAY_S, since=5)
    assert not due(RunHistory(9.5 * DAY_S), 9.9 * DAY_S)
    assert due(RunHistory(900 * DAY_S), 9.5 * DAY_S, since=5)


def test_failed_backups_are_retried_with_backoff_from_a_minute_to_an_hour():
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


def test_a_volume_without_a_policy_keeps_all_backups():
    """Its policy may have been removed by mistake. No results of verifications are needed."""
    snapshots = [backup(1), empty(2), backup(3)]
    assert (
        find_expired(snapshots, {}, CLUSTER, cluster_retention=Retention(1), now_unix_s=100) == []
    )
