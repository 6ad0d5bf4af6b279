"""Only a long series of large rounds is slowed down."""

import pytest

from dray.scheduler.planning.round.pacing import PAUSE_MAX_S, PAUSE_MIN_S, RoundPacer


@pytest.mark.parametrize(
    ("slot_count", "pause_s"), [(50, PAUSE_MIN_S), (2_000, 0.5), (20_000, PAUSE_MAX_S)]
)
def test_the_pause_between_sustained_rounds_grows_with_the_slot_count(slot_count, pause_s):
    """Its first rounds do not wait, and neither does one after a quiet time."""
    pacer, pauses_s = RoundPacer(), []
    for _ in range(1_000):
        pauses_s.append(pacer.choose_pause_s(slot_count, 0.0, sum(pauses_s)))
    assert pauses_s[:2] == [PAUSE_MIN_S] * 2
    assert pauses_s[-1] == pytest.approx(pause_s)
    assert pacer.choose_pause_s(slot_count, 0.0, sum(pauses_s) + 5.0) == PAUSE_MIN_S
