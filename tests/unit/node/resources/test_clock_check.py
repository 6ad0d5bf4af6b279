"""A wrong clock is told apart from a slow message."""

from __future__ import annotations

import pytest

from dray.node.resources.core.clock_skew import MESSAGE_DELAY_MAX_S, SKEW_MAX_S, ClockSkewEstimator

NOW_UNIX_S = 1_700_000_000.0


@pytest.mark.parametrize("off_s", [-3600.0, -3.0, 0.0, 1.5, 3.5, 86_400.0])
def test_clock_skew_beyond_the_limit_is_reported(off_s: float) -> None:
    """Asked and answered within 0.2 s: only what is beyond the limit is told, with its size."""
    check = ClockSkewEstimator()
    check.add_sample(NOW_UNIX_S, at_s=100.2, asked_at_s=100.0)
    fault = check.describe_skew(100.2, NOW_UNIX_S + off_s)
    if abs(off_s) <= SKEW_MAX_S:
        assert fault == ""
    else:
        assert ("behind" if off_s < 0 else "ahead of") in fault
        assert check.estimate_skew_s(100.2, NOW_UNIX_S + off_s) == pytest.approx(off_s, abs=0.21)


def test_a_slow_response_is_not_mistaken_for_clock_skew() -> None:
    """A leader that was busy for 30 s says little; the message that travelled least says most."""
    check = ClockSkewEstimator()
    check.add_sample(NOW_UNIX_S, at_s=130.0, asked_at_s=100.0)
    assert check.describe_skew(130.0, NOW_UNIX_S + 30.0) == ""
    check.add_sample(NOW_UNIX_S + 40.0, at_s=140.0)
    assert check.describe_skew(140.0, NOW_UNIX_S + 40.0) == ""
    assert "ahead" in check.describe_skew(
        140.0, NOW_UNIX_S + 40.0 + SKEW_MAX_S + MESSAGE_DELAY_MAX_S + 1.0
    )


def test_a_local_clock_step_is_detected_without_a_new_leader_sample() -> None:
    """The step is seen against the monotonic clock; setting it right ends the fault."""
    check = ClockSkewEstimator()
    check.add_sample(NOW_UNIX_S, at_s=100.0, asked_at_s=99.9)
    assert check.describe_skew(200.0, NOW_UNIX_S + 100.0) == ""
    assert "behind" in check.describe_skew(200.0, NOW_UNIX_S + 40.0)
    assert check.describe_skew(201.0, NOW_UNIX_S + 101.0) == ""


def test_no_leader_time_means_no_clock_fault() -> None:
    """No stream, or a scheduler that does not say its time: no fault."""
    check = ClockSkewEstimator()
    assert check.describe_skew(1.0, NOW_UNIX_S) == ""
    check.add_sample(0.0, at_s=1.0, asked_at_s=1.0)
    assert check.describe_skew(1.0, NOW_UNIX_S) == ""
    check.add_sample(NOW_UNIX_S, at_s=1.0, asked_at_s=1.0)
    check.reset()
    assert check.describe_skew(1.0, NOW_UNIX_S + 99.0) == ""
