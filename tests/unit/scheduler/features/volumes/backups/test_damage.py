"""When backups are verified by default, and when a damaged target is repaired."""

from collections import Counter
from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition, Unavailable
from dray.model import BackupPolicy
from dray.restic.failures import Failure, build_error, has_failure
from dray.restic.location import LocationKind
from dray.restic.output import Output
from dray.scheduler.features.volumes.core.backups import damage
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import BackupStatus, BackupTargetRecord
from dray.views import BackupTargetSpec, RunHistory

DAY_S = 86_400
FINE = BackupStatus("shop", "data", "/backups")


def a_volume(label="data", verify=""):
    """Return a volume of the project shop."""
    policy = BackupPolicy(label, "s3", verify=verify)
    return PolicyVolume(VolumeKey("shop", label), label, policy, None)


def test_default_verifications_are_weekly_and_spread_over_the_week():
    """Each day gets a share. One that met an outage does not wait for another week."""
    days = Counter()
    for number in range(140):
        text = damage.derive_default_schedule("c", a_volume(f"v{number}"), FINE)
        schedule = Schedule.parse(text, "")
        first_s = schedule.next_time_after(0.0)
        assert schedule.next_time_after(first_s) - first_s == 7 * DAY_S
        days[first_s // DAY_S] += 1
    assert len(days) == 7
    assert max(days.values()) < 35
    cut_off = replace(FINE, verifications=RunHistory(0.0, 1.0, 3, "timeout"), is_read_failure=True)
    assert damage.derive_default_schedule("c", a_volume(), cut_off).endswith(" * * *")


def test_reading_a_backup_does_not_withdraw_a_failed_start():
    """Otherwise, only an explicit schedule starts a container."""
    failed = replace(FINE, verifications=RunHistory(0.0, 1.0, 1, "it exited"))
    assert damage.needs_trial(a_volume(), failed)
    assert not damage.needs_trial(a_volume(), replace(failed, is_read_failure=True))
    assert not damage.needs_trial(a_volume(), FINE)
    assert damage.needs_trial(a_volume(verify="@daily"), FINE)


def test_a_failed_repair_is_retried_ever_more_rarely():
    """Each attempt downloads the whole target."""
    target = damage.mark_damaged(BackupTargetRecord("s3", BackupTargetSpec("/b")), "pack 1", "")
    assert damage.is_repair_due(target, 1.7e9)
    target = replace(target, repairs=RunHistory(0.0, 1.7e9, 1, "x"), repair_delay_s=900.0)
    assert [damage.is_repair_due(target, 1.7e9 + age_s) for age_s in (899, 900)] == [False, True]
    assert damage.choose_repair_delay_s(target, Unavailable("x")) == 3_600
    assert damage.choose_repair_delay_s(target, FailedPrecondition("x")) == 7 * DAY_S


def test_a_backup_that_a_repair_has_left_damaged_starts_no_other_repair():
    """The weekly verification reads it again until there is a newer one."""
    target = BackupTargetRecord("s3", BackupTargetSpec("/b"), damaged_backup_ids=("1a" * 32,))
    assert not damage.is_repair_due(damage.mark_damaged(target, "blob 1", "1a" * 32), 1.7e9)
    assert damage.is_repair_due(damage.mark_damaged(target, "blob 1", "2b" * 32), 1.7e9)
    assert "rm-backup s3 1a1a1a1a`" in damage.advise_on_blocked_prune(target)


@pytest.mark.parametrize(
    ("line", "is_stopped"),
    [
        ("will remove packfile 1a due to failed download: Access Denied", True),
        ("failed to load blob 1a: Load(<data/2b>): connection reset by peer", True),
        ("failed to load blob 1a: decrypting failed: ciphertext verification failed", False),
        ("Remove(<lock/1a>) returned error, retrying after 1s: Access Denied.", False),
    ],
)
def test_restic_is_stopped_before_it_drops_what_it_could_not_download(line, is_stopped):
    """A lock that cannot be removed stops nothing."""
    output = Output()
    output.add_line(line, 0.0, is_error=True)
    assert (output.abort is not None) == is_stopped


def test_a_cut_download_from_a_bucket_is_no_damage():
    """In a directory, it means that the file is too short."""
    line = "Load(<data/1a>, 9, 0) returned error, retrying after 1s: unexpected EOF"
    for kind, failure in (("s3", Failure.UNREACHABLE), ("directory", Failure.DAMAGED)):
        assert has_failure(build_error(Failure.DAMAGED, line, "x", LocationKind(kind)), failure)


@pytest.mark.parametrize(
    "cause",
    [
        "Stat: Bucket name cannot be shorter than 3 characters",
        "Stat: Bucket name contains invalid characters",
        'Get "https://s3/b/?location=": http: server gave HTTP response to HTTPS client',
    ],
)
def test_restic_does_not_retry_a_request_that_can_never_work(cause):
    """It is no outage either."""
    output = Output()
    line = f"Stat(<config/0000000000>) returned error, retrying after 1s: {cause}"
    output.add_line(line, 0.0, is_error=True)
    assert output.abort == (Failure.BAD_REQUEST, line)
    assert not build_error(*output.abort, "s3://b", LocationKind.S3).retryable
