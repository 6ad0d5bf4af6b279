"""Limits on concurrent scheduled runs, and when a run is overdue."""

from __future__ import annotations

import pytest

from dray.scheduler.features.volumes.core.backups.history import RunSlot, is_overdue, may_start
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet

BANK = RunSlot("bank", "s3", "n1")


@pytest.mark.parametrize(
    ("running", "expected"),
    [
        ([], True),
        ([RunSlot("shop", "nas", "n1", 29.9)], False),
        ([RunSlot("shop", "s3", "n1", 30)], True),
        ([RunSlot("bank", "nas", "n1", 3_000)], False),
        ([RunSlot("shop", "s3", "n2")] * 3, True),
        ([RunSlot("shop", "s3", "n2")] * 4, False),
        ([RunSlot("shop", "nas", "n2")] * 16, True),
        ([RunSlot("shop", "s3", "n2", 30)] * 4, True),
        ([RunSlot("bank", "s3", "n2", 30)] * 4, False),
        ([RunSlot(f"p{number}", "s3", "n1", 30) for number in range(15)], True),
        ([RunSlot(f"p{number}", "s3", "n1", 30) for number in range(16)], False),
    ],
)
def test_a_slow_backup_stops_blocking_other_projects_up_to_a_per_node_limit(running, expected):
    """Up to a limit that protects the node."""
    assert may_start(BANK, running) is expected


@pytest.mark.parametrize(
    ("schedule", "timezone", "limit_s"),
    [
        ("*/20 * * * * *", "", 20 + 300),
        ("0 * * * *", "", 2 * 3_600),
        ("0 3 * * *", "", 9 * 3_600),
        ("0 3 * * *", "Etc/GMT+8", 17 * 3_600),
    ],
)
def test_a_backup_is_overdue_after_a_delay_that_fits_its_schedule(schedule, timezone, limit_s):
    """One period, but at least five minutes and at most six hours."""
    times, midnight_s = Schedule.parse(schedule, timezone), 20_000 * 86_400
    assert not is_overdue(times, midnight_s, midnight_s + limit_s)
    assert is_overdue(times, midnight_s, midnight_s + limit_s + 1)


def test_members_of_one_set_are_not_backed_up_concurrently():
    """Each pauses a member."""
    etcd, redis = (frozenset({MemberSet("bank", name, ())}) for name in ("etcd", "redis"))
    running = [RunSlot("bank", "s3", "n2", sets=etcd)]
    assert not may_start(RunSlot("bank", "s3", "n1", sets=etcd), running)
    assert may_start(RunSlot("bank", "s3", "n1", sets=redis), running)
