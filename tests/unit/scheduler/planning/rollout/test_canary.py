"""When the errors of a new revision are more than its file allows, and than chance explains."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Canary, RequestCounts
from dray.scheduler.planning.rollout.advance import SlotRolloutStatus
from dray.scheduler.planning.rollout.canary import (
    CanaryInputs,
    CanaryProgress,
    advance_canary,
)
from dray.scheduler.store.core.records import CanaryVerdict

STEPS = Canary((5, 50), 300.0, 1.0)
WELL = {
    number: SlotRolloutStatus(has_new_task=True, is_new_task_healthy=True) for number in range(1, 5)
}


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ((0, 0), (3, 3), False),
        ((0, 0), (10, 10), True),
        ((1_000, 0), (50, 1), False),
        ((2, 0), (100, 50), True),
        ((100, 90), (5, 5), False),
        ((0, 0), (20, 4), False),
        ((0, 0), (20, 5), True),
        ((1_000, 0), (100, 3), False),
        ((1_000, 0), (100, 5), True),
        ((1_000, 10), (1_000, 20), False),
        ((1_000, 10), (1_000, 50), True),
        ((1_000, 1_000), (1_000, 1_000), False),
    ],
)
def test_only_a_significantly_higher_error_rate_is_worse(
    old: tuple[int, int], new: tuple[int, int], *, expected: bool
) -> None:
    """Few requests say little; what fails with both revisions is not the new one's fault."""
    traffic = CanaryInputs(RequestCounts(*old), RequestCounts(*new), has_ingress_routes=True)
    assert bool(at(CanaryVerdict(1, 5, 990.0, 990.0), traffic).rollback_reason) is expected


def at(verdict: CanaryVerdict, traffic: CanaryInputs, now_s: float = 1_000.0) -> CanaryProgress:
    """Return how an update with four slots, whose tasks all serve, goes on."""
    return advance_canary(STEPS, verdict, WELL, traffic, now_s)


def test_errors_after_a_long_healthy_period_are_detected() -> None:
    """Each look at the requests begins anew after a minute."""
    verdict = CanaryVerdict(1, 5, 990.0, 900.0)
    good = CanaryInputs(RequestCounts(190_000), RequestCounts(10_000), has_ingress_routes=True)
    verdict = at(verdict, good).verdict
    assert (verdict.based_unix_s, verdict.new_baseline_counts) == (1_000.0, good.new_requests)
    bad = replace(good, new_requests=RequestCounts(10_100, 6))
    assert at(verdict, bad, 1_001.0).rollback_reason.startswith(
        "6.0 % (6 of 100) of its requests failed"
    )


def test_a_counter_reset_is_not_counted_as_errors() -> None:
    """A proxy has started anew, or a new leader has not heard of all: that is a new beginning."""
    verdict = CanaryVerdict(1, 5, 990.0, 990.0).with_new_baseline(
        RequestCounts(5_000, 5), RequestCounts(500, 5), 990.0
    )
    fewer = CanaryInputs(RequestCounts(40), RequestCounts(30, 30), has_ingress_routes=True)
    assert not at(verdict, fewer).rollback_reason
    later = at(verdict, fewer, 1_060.0).verdict
    assert later.new_baseline_counts == fewer.new_requests


def test_the_next_check_is_in_a_second_with_ingress_routes_else_after_the_pause() -> None:
    """Each second while requests are counted; else when the pause is over."""
    verdict = CanaryVerdict(1, 5, 990.0, 990.0)
    assert at(verdict, CanaryInputs(has_ingress_routes=True)).wake_at_unix_s == 1_001.0
    assert at(verdict, CanaryInputs()).wake_at_unix_s == 1_290.0


def test_a_future_timestamp_does_not_delay_the_canary() -> None:
    """An earlier leader's times are clipped."""
    assert at(CanaryVerdict(1, 5, 9_000.0, 9_000.0), CanaryInputs()).wake_at_unix_s == 1_300.0


def test_removing_steps_from_the_file_ends_the_canary_steps() -> None:
    """The file counts as it is now."""
    assert at(CanaryVerdict(7, 50, 990.0), CanaryInputs()).verdict.step == 0
