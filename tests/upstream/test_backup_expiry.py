"""Compares the tiers with restic's, and restores from real targets after a year's expiry."""

import datetime
import json
import os
import subprocess

import pytest

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_tags import SnapshotKind
from dray.data.retention import parse_retention
from dray.model.retention import DEFAULT_RETENTION
from dray.scheduler.features.volumes.core.backups import catalog
from dray.scheduler.features.volumes.core.backups.expiry import find_expired
from dray.scheduler.features.volumes.core.backups.retention import select_kept
from dray.views import BackupSelection
from tests.lab import upstream
from tests.support.backup_history import (
    CLUSTER,
    DAY_S,
    HOUR_S,
    list_hourly_times,
    volume,
)
from tests.support.servers.restic import (
    PASSWORD,
    S3_KEYS,
    back_up,
    build_bundled_restic,
    create_repository,
    open_repository,
    restore,
    run,
    run_s3_server,
    run_sshd,
    write_snapshot,
)

pytestmark = pytest.mark.timeout(3600)  # the first run compiles restic

TIERS = (
    "last=14,within=24h,daily=15,weekly=10,monthly=14",
    "hourly=24,daily=14,monthly=12",
    "weekly=100,yearly=1",
    "last=3,yearly=5",
    "within=700h",
    "hourly=1000,daily=300",
)


@pytest.fixture(autouse=True)
def _bundled_restic(monkeypatch):
    """Debian's restic does not yet keep the oldest backup for a tier with periods to spare."""
    monkeypatch.setenv("PATH", str(build_bundled_restic()), prepend=os.pathsep)


def test_tiers_keep_what_restic_forget_keeps(tmp_path):
    """The history is 15 months of hourly backups with outages; the first tiers are the default."""
    repository, times = create_repository(tmp_path / "repository"), list_hourly_times(0, 455)[::-1]
    ids = [write_snapshot(repository, time) for time in times]
    assert parse_retention(TIERS[0]) == DEFAULT_RETENTION
    for tiers in TIERS:
        flags = (f"--keep-{tier}" for tier in tiers.split(","))
        output = subprocess.check_output(
            ("restic", "--no-cache", "forget", "--dry-run", "--json", *flags),
            env=os.environ | {"RESTIC_REPOSITORY": str(repository), "RESTIC_PASSWORD": PASSWORD},
        )
        kept = select_kept(times, parse_retention(tiers), datetime.UTC, times[0])
        [group] = json.loads(output)
        assert {ids[index] for index in kept} == {item["id"] for item in group["keep"]}, tiers


@pytest.fixture(params=["directory", "sftp", "s3"])
def repository(request, tmp_path):
    """Return an empty repository on each kind of target."""
    if request.param == "s3":
        with run_s3_server(upstream.build("restic-0.18") / "weed", tmp_path) as url:
            made = open_repository(tmp_path, url, **S3_KEYS)
            run(made.initialize(PASSWORD))
            yield made
    elif request.param == "sftp":
        with run_sshd(tmp_path / "sshd") as (url, credentials):
            directory = create_repository(tmp_path / "repository")
            yield open_repository(tmp_path, f"{url}{directory}", **credentials)
    else:
        yield open_repository(tmp_path, create_repository(tmp_path / "repository"))


def test_yesterdays_and_last_months_backups_are_restored_after_expiry(tmp_path, repository):
    """A backup takes about a second, so only a sample of the year's hours gets one."""
    hours = list_hourly_times(0, 400)
    times = sorted({*hours[::300], *hours[-1_500::100], *hours[-120::8], hours[-1]})
    data, manual_time, now = tmp_path / "data", times[-8], times[-1]
    data.mkdir()

    def list_snapshots():
        listed = run(repository.list_snapshots(["dray"]))
        return [StoredSnapshot(item.snapshot_id, item.unix_s, "", item.tags) for item in listed]

    for time in times:
        (data / "file").write_text(str(time))
        is_manual = time == manual_time
        tags = catalog.tag_volume_backup(
            CLUSTER, volume(), SnapshotKind.VOLUME, is_manual=is_manual
        )
        run(back_up(repository, data, tags=tags, unix_s=time))
    expired = find_expired(
        list_snapshots(),
        {("shop", "data"): volume().policy},
        CLUSTER,
        cluster_retention=DEFAULT_RETENTION,
        now_unix_s=now,
    )
    run(repository.forget(expired))
    run(repository.prune())
    kept = list_snapshots()
    assert len(kept) == len(times) - len(expired) < len(times) - 15
    assert manual_time in {item.unix_s for item in kept}
    for days, gap_s in ((1, 9 * HOUR_S), (31, 12 * DAY_S), (365, 45 * DAY_S)):
        selection = BackupSelection(until_unix_s=now - days * DAY_S)
        chosen = catalog.select_backup(kept, volume(), selection, CLUSTER)
        restored = run(restore(repository, chosen.snapshot_id, tmp_path / f"restored-{days}"))
        assert int((restored / "file").read_text()) == chosen.unix_s
        assert 0 <= selection.until_unix_s - chosen.unix_s < gap_s
