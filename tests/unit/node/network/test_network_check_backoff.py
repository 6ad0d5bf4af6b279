"""Checks of the machine are rare while containers come and go, and soon after damage."""

from __future__ import annotations

from dray.node.network.core.check_triggers import (
    INTERVAL_MAX_S,
    INTERVAL_MIN_S,
    QUIET_INTERVAL_MAX_S,
    CheckBackoff,
)


def test_checks_back_off_while_they_find_no_damage() -> None:
    """Many starts in a row wake it again and again: each check waits longer, up to a limit."""
    interval = CheckBackoff()
    waits_s = [
        interval.next_delay_s(0.05, is_calm=number == 0, is_well=True) for number in range(5)
    ]
    assert waits_s == [INTERVAL_MIN_S, 2.0, 4.0, QUIET_INTERVAL_MAX_S, QUIET_INTERVAL_MAX_S]


def test_a_repair_or_a_quiet_period_resets_the_interval() -> None:
    """After a repair, and once changes have become rare, the next check may be soon."""
    for is_calm, is_well in ((False, False), (True, True), (True, False)):
        interval = CheckBackoff()
        for _ in range(4):
            interval.next_delay_s(0.05, is_calm=False, is_well=True)
        assert interval.next_delay_s(0.05, is_calm=is_calm, is_well=is_well) == INTERVAL_MIN_S


def test_the_check_interval_is_ten_times_the_check_duration_up_to_a_maximum() -> None:
    """A slow machine is checked less often, but at least every ten seconds."""
    interval = CheckBackoff()
    assert interval.next_delay_s(0.4, is_calm=True, is_well=False) == 4.0
    assert interval.next_delay_s(30.0, is_calm=True, is_well=False) == INTERVAL_MAX_S
