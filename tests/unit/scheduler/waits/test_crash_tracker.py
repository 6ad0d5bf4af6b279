"""A wait gives up on replicas that restart in turns and never become healthy."""

from __future__ import annotations

from types import SimpleNamespace

from dray.scheduler.features.waits.core.stability import CRASH_LOOP_TIMEOUT_S, RestartHistory
from dray.views import SlotState
from tests.support.builders import a_service


def test_a_pause_between_restarts_does_not_reset_the_crash_loop_timeout():
    """The waiting container runs for long enough to look stable."""
    tracker, record = RestartHistory(), SimpleNamespace(spec=a_service())
    for now_s, restarts, looping in ((0.0, 3, 1), (30.0, 3, 0), (CRASH_LOOP_TIMEOUT_S, 4, 0)):
        assert not tracker.has_crash_looped_too_long
        count = SimpleNamespace(state=SlotState.UNHEALTHY, restarts=restarts, crash_looping=looping)
        count.count = 1
        service = SimpleNamespace(record=record, slots=[count], rollout=None, desired=1)
        tracker.observe(service, now_s)
    assert tracker.has_crash_looped_too_long
