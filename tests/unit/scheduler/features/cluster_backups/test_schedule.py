"""A manager saves the cluster once a day, one after another, and when the key has changed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.names import SchedulerId
from dray.scheduler.features.cluster_backups.core import (
    RETRY_INTERVAL_S,
    STAGGER_S,
    STARTUP_DELAY_S,
    BackupState,
    is_backup_due,
    manager_stagger_index,
)

MIDNIGHT_S = 1_799_971_200.0  # UTC
HOUR_S = 3_600.0
DAY_S = 86_400.0
AT_TWO = BackupState(
    MIDNIGHT_S + 2 * HOUR_S, uptime_s=30 * DAY_S, backup_times_unix_s=(MIDNIGHT_S - 22 * HOUR_S,)
)


@pytest.mark.parametrize(
    ("look", "expected"),
    [
        pytest.param(AT_TWO, True, id="the hour has come"),
        pytest.param(replace(AT_TWO, now_unix_s=AT_TWO.now_unix_s - 1), False, id="not yet"),
        pytest.param(
            replace(AT_TWO, now_unix_s=AT_TWO.now_unix_s + 21 * HOUR_S), True, id="made up for"
        ),
        pytest.param(replace(AT_TWO, backup_times_unix_s=(AT_TWO.now_unix_s,)), False, id="done"),
        pytest.param(
            replace(AT_TWO, backup_times_unix_s=(MIDNIGHT_S + 30 * DAY_S,)),
            True,
            id="the clock was wrong",
        ),
        pytest.param(replace(AT_TWO, uptime_s=STARTUP_DELAY_S - 1), False, id="just started"),
        pytest.param(
            replace(AT_TWO, since_last_attempt_s=RETRY_INTERVAL_S - 1), False, id="has just failed"
        ),
        pytest.param(
            replace(AT_TWO, since_last_attempt_s=RETRY_INTERVAL_S), True, id="failed an hour ago"
        ),
    ],
)
def test_a_backup_is_due_once_a_day(look: BackupState, expected: bool) -> None:
    """At the hour of the settings, or as soon as it can be made up for."""
    assert is_backup_due(look, hour=2) is expected


def test_the_first_backup_is_due_after_the_startup_delay_at_any_hour() -> None:
    """A new cluster is saved 15 minutes after its start."""
    new = BackupState(MIDNIGHT_S + 5 * HOUR_S, uptime_s=STARTUP_DELAY_S)
    assert is_backup_due(new, hour=23)
    assert not is_backup_due(replace(new, uptime_s=STARTUP_DELAY_S - 1), hour=23)


def test_a_new_key_triggers_a_backup() -> None:
    """Those from before do not open any more once managers have forgotten the old one."""
    made_s = MIDNIGHT_S + 3 * HOUR_S
    look = BackupState(
        made_s + HOUR_S, 30 * DAY_S, backup_times_unix_s=(made_s,), key_changed_unix_s=made_s - 60.0
    )
    assert not is_backup_due(look, hour=2)
    assert is_backup_due(replace(look, key_changed_unix_s=made_s + 60.0), hour=2)
    assert not is_backup_due(replace(look, key_changed_unix_s=look.now_unix_s + DAY_S), hour=2)


def test_managers_stagger_their_backups() -> None:
    """Whatever the reason is: the hour, a start of all of them, or a new key."""
    ids = [SchedulerId(name) for name in "cab"]
    assert [manager_stagger_index(each, ids) for each in ids] == [2, 0, 1]
    started = BackupState(MIDNIGHT_S, STARTUP_DELAY_S)
    keyed = replace(
        AT_TWO, backup_times_unix_s=(AT_TWO.now_unix_s - 1,), key_changed_unix_s=AT_TWO.now_unix_s
    )
    for look in (AT_TWO, started, keyed):
        for number in range(3):
            turn_s = number * STAGGER_S
            due = replace(
                look,
                now_unix_s=look.now_unix_s + turn_s,
                uptime_s=look.uptime_s + turn_s,
                manager_index=number,
            )
            assert is_backup_due(due, hour=2)
            early = replace(due, now_unix_s=due.now_unix_s - 1, uptime_s=due.uptime_s - 1)
            assert not is_backup_due(early, hour=2)
