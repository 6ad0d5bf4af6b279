"""What tiers keep of a year of backups, and that no upgrade deletes one."""

from __future__ import annotations

import datetime
import random
from dataclasses import replace
from itertools import pairwise

import pytest

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_tags import SnapshotKind, parse_tags
from dray.data.retention import read_default_retention, write_default_retention
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import BackupPolicy, Retention
from dray.model.retention import DEFAULT_RETENTION, split_retention
from dray.scheduler.features.volumes.core.backups import catalog
from dray.scheduler.features.volumes.core.backups.expiry import find_expired, select_removed
from dray.scheduler.features.volumes.core.backups.retention import select_kept
from dray.views import ProtectionDefaults
from tests.support.backup_history import (
    CLUSTER,
    DAY_S,
    HOUR_S,
    START_S,
    backup,
    empty,
    list_hourly_times,
    select,
    volume,
)

MONTHLY = {"keep_tiers": Retention(monthly=2)}


def by_hand(time):
    """Return a backup of shop/data that a user has asked for."""
    tags = catalog.tag_volume_backup(CLUSTER, volume(), SnapshotKind.VOLUME, is_manual=True)
    return StoredSnapshot(f"data{time}", time, "n1", tags)


def expire(snapshots, now=None, *, damaged_ids=(), wal=None, **data):
    """Return the snapshots that stay; `data` and `wal` are the keys of those volumes' policies."""
    policies = {
        ("shop", "data"): BackupPolicy("data", "s3", **data),
        ("shop", "wal"): BackupPolicy("wal", "s3", **(wal or data)),
    }
    expired = find_expired(
        snapshots,
        policies,
        CLUSTER,
        cluster_retention=DEFAULT_RETENTION,
        now_unix_s=snapshots[-1].unix_s if now is None else now,
        damaged_ids=damaged_ids,
    )
    return [snapshot for snapshot in snapshots if snapshot.snapshot_id not in expired]


def check_periods(made, kept, span_s, period_format):
    """Each period of a recent span that had a backup still has its last one."""
    last_by_period = {
        f"{datetime.datetime.fromtimestamp(time, datetime.UTC):{period_format}}": time
        for time in made
        if time > made[-1] - span_s
    }
    assert set(last_by_period.values()) <= kept


@pytest.mark.parametrize("seed", range(3))
def test_hourly_backups_with_outages_reach_back_a_year(seed):
    """An expiry follows each backup, for 15 months."""
    made, times = [], []
    for count, time in enumerate(list_hourly_times(seed, days=455)):
        made.append(time)
        times.insert(0, time)
        indexes = select_kept(times, DEFAULT_RETENTION, datetime.UTC, time)
        times = [times[index] for index in sorted(indexes)]
        assert times[0] == time
        assert times[-1] <= max(made[0], time - 365 * DAY_S)
        assert len(times) <= 25 + 15 + 10 + 14
        if count % 499 == 0:
            kept = set(times)
            assert {time for time in made if time > made[-1] - DAY_S} <= kept
            check_periods(made, kept, 14 * DAY_S, "%F")
            check_periods(made, kept, 61 * DAY_S, "%G %V")
            check_periods(made, kept, 365 * DAY_S, "%Y %m")
    assert max(later - earlier for earlier, later in pairwise(made)) > 14 * DAY_S


def test_a_year_of_volumes_and_state_stays_restorable_together():
    """Some groups are incomplete, and some backups are made by hand."""
    rng, snapshots, manual = random.Random(1), [], []
    for count, time in enumerate(list_hourly_times(1, days=400)[::5]):
        labels = ("data", "wal") if rng.random() < 0.8 else ("data",)
        snapshots += (backup(time, label, group=f"{time}:2") for label in labels)
        snapshots.append(StoredSnapshot(f"s{time}", time, "", catalog.tag_cluster_backup(CLUSTER)))
        if count % 400 == 0:
            manual.append(by_hand(time + 1))
            snapshots.append(manual[-1])
        if count % 20 == 0:
            snapshots = expire(snapshots, wal={"keep": 1})
    snapshots = expire(snapshots, wal={"keep": 1})
    ids, now = {snapshot.snapshot_id for snapshot in snapshots}, snapshots[-1].unix_s
    assert set(manual) <= set(snapshots)
    assert len(snapshots) < 150
    scheduled = [snapshot for snapshot in snapshots if snapshot not in manual]
    for days in (1, 30, 200, 365):
        time = int(select(scheduled, now - days * DAY_S).removeprefix("data"))
        assert now - time < (days + 62) * DAY_S
        assert f"wal{time}" in ids
    assert min(item.unix_s for item in snapshots if "kind=cluster" in item.tags) < now - 365 * DAY_S


@pytest.mark.parametrize("interval_s", [60, HOUR_S, DAY_S, 7 * DAY_S, 31 * DAY_S, 400 * DAY_S])
@pytest.mark.parametrize("silence_s", [0, 3_000 * DAY_S])
def test_the_default_keeps_the_14_backups_that_the_previous_release_kept(interval_s, silence_s):
    """Whatever their schedule, and however long it has been failing."""
    made = [backup(START_S + count * interval_s) for count in range(40)]
    old = [replace(s, tags=(*s.tags[:5], "generation=1", "copy=1")) for s in made]
    assert expire(old, old[-1].unix_s + silence_s, keep=14)[-14:] == old[-14:]
    assert expire(old, keep=3) == old[-3:]


def test_new_backups_lack_the_tag_by_which_the_previous_release_expires():
    """It finds them by their instance, so a rollback can restore them but deletes none."""
    for tags in (backup(1).tags, by_hand(1).tags, catalog.tag_cluster_backup(CLUSTER)):
        assert "generation" not in parse_tags(tags)
        assert parse_tags(tags)["instance"] == "1"


def test_backups_made_by_hand_neither_expire_nor_count():
    """That holds for the cluster's state too."""
    assert expire([by_hand(1), backup(2), backup(3), by_hand(4)], keep=1) == [
        *(by_hand(1), backup(3), by_hand(4))
    ]
    tags = catalog.tag_cluster_backup(CLUSTER, is_manual=True)
    states = [StoredSnapshot(f"s{time}", time, "", tags) for time in (1, 2)]
    assert not find_expired(states, {}, CLUSTER, cluster_retention=Retention(1), now_unix_s=9)


@pytest.mark.parametrize(
    ("bad", "damaged_ids"),
    [
        (empty(START_S + 2), ()),
        (backup(START_S + 2, group="a:2"), ()),
        (backup(START_S + 2), (f"data{START_S + 2}",)),
    ],
    ids=["suspect", "half of a group", "damaged"],
)
def test_a_bad_backup_does_not_displace_a_whole_one_of_its_month(bad, damaged_ids):
    """It is the last of that month."""
    snapshots = [backup(START_S), backup(START_S + 1), bad, backup(START_S + 40 * DAY_S)]
    assert expire(snapshots, damaged_ids=damaged_ids, **MONTHLY) == snapshots[1:]


def test_periods_begin_in_the_policys_time_zone():
    """Tokyo's February begins at 15:00 UTC. A zone that a manager lacks counts as UTC."""
    snapshots = [backup(START_S + 30 * DAY_S + hour * HOUR_S) for hour in (13, 14, 16, 30)]
    assert expire(snapshots, timezone="Asia/Tokyo", **MONTHLY) == snapshots[1::2]
    assert expire(snapshots, timezone="No/Where", **MONTHLY) == snapshots[2:]


@pytest.mark.parametrize("error_s", [-9_000 * DAY_S, -2 * DAY_S, 20 * HOUR_S, 9_000 * DAY_S])
def test_a_wrong_clock_deletes_nothing_more(error_s):
    """Neither the leader's, nor that of a node which has dated a backup ahead."""
    kept = expire([backup(START_S + hour * HOUR_S) for hour in range(24 * 70)])
    now = kept[-1].unix_s
    assert expire(kept, now + error_s) == kept
    if error_s > DAY_S:
        assert expire([*kept, backup(now + error_s)], now)[:-1] == kept


@pytest.mark.parametrize("keep", [1, 14])
def test_a_node_whose_clock_is_behind_keeps_its_new_backups(keep):
    """By its own time, each is the morning's backup of a day that has a later one."""
    kept = expire([backup(START_S + hour * HOUR_S) for hour in range(24 * 70)], keep=keep)
    now = START_S + 70 * DAY_S + HOUR_S
    new = backup(now - 40 * DAY_S + 9, started=now)
    replaced = backup(now - 40 * DAY_S, kind=SnapshotKind.BEFORE_RESTORE, started=now)
    snapshots = sorted([*kept, new, replaced], key=lambda snapshot: snapshot.unix_s)
    assert {new, replaced, kept[-1]} <= set(expire(snapshots, now, keep=keep))


def test_tiers_that_the_previous_release_has_dropped_keep_their_monthly_backups():
    """It leaves their count of 1,000. One that a user writes keeps its meaning."""
    old = [backup(START_S + month * 31 * DAY_S) for month in range(24)]
    new = [backup(old[-1].unix_s + 40 * DAY_S + hour * HOUR_S) for hour in range(1_000)]
    count, _ = split_retention(Retention(monthly=36))
    assert expire([*old, *new], keep=count) == [*old, *new]
    count, tiers = split_retention(Retention(1_000))
    assert expire([*old, *new], keep=count, keep_tiers=tiers) == new
    written = write_default_retention(ProtectionDefaults(), Retention(1_000))
    assert read_default_retention(written) == Retention(1_000)
    assert read_default_retention(replace(written, backup_keep_tiers=None)).monthly


def test_a_backup_is_removed_with_its_group_unless_it_is_the_last():
    """Half of a group cannot be selected by time."""
    snapshots = [
        replace(backup(time, label, group=f"{time}:2"), snapshot_id=f"{time}{digit}" * 8)
        for time in (1, 2)
        for digit, label in enumerate(("data", "wal"))
    ]
    protected = {("shop", "wal")}
    assert select_removed(snapshots, ["10101010"], protected) == snapshots[:2]
    assert select_removed(snapshots, ["10101010", "20202020"], ()) == snapshots
    with pytest.raises(FailedPrecondition, match="shop/wal would have no backup left"):
        select_removed(snapshots, ["10101010", "20202020"], protected)
    with pytest.raises(FailedPrecondition):
        select_removed(snapshots, ["10101010"], protected, [snapshots[3].snapshot_id])
    with pytest.raises(NotFound):
        select_removed(snapshots, ["10101010", "30303030"], ())
    for backup_ids in ([], [""], ["1"], ["latest"], ["10101010"] * 101):
        with pytest.raises(InvalidRequest):
            select_removed(snapshots, backup_ids, ())
