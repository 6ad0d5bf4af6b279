"""A full etcd is defragmented by the responsible scheduler, and less often while it stays full."""

import random
from itertools import pairwise

import pytest

from dray.daemon.log import get_logger
from dray.errors import PermissionDenied
from dray.scheduler.store.etcd.space_recovery import (
    PAUSE_MAX_S,
    PAUSE_MIN_S,
    POLL_INTERVAL_S,
    run_space_recovery,
)

HOUR_S = 3_600.0


class TimeIsUp(Exception):
    """Ends the loop."""


class FullStore:
    """A store that is full except in the second hour, and the clock that passes three hours."""

    def __init__(self, error):
        self.now_s = 0.0
        self.attempts_s = []
        self._error = error

    def monotonic_s(self):
        """Return the time."""
        return self.now_s

    async def sleep(self, duration_s):
        """Advance the time."""
        self.now_s += duration_s
        if self.now_s > 3 * HOUR_S:
            raise TimeIsUp

    async def is_out_of_space(self):
        """Return whether the alarm is raised."""
        return not HOUR_S <= self.now_s < 2 * HOUR_S

    async def reclaim_space(self):
        """Record the attempt."""
        self.attempts_s.append(self.now_s)
        if self._error:
            raise self._error


async def run(*, is_responsible, error=None):
    """Return the times of all attempts."""
    store = FullStore(error)
    with pytest.raises(TimeIsUp):
        await run_space_recovery(
            store, lambda: is_responsible, clock=store, rng=random.Random(1), log=get_logger("test")
        )
    return store.attempts_s


@pytest.mark.parametrize("error", [None, PermissionDenied("not root")])
async def test_defragmentation_attempts_back_off_and_reset_after_a_quiet_period(error):
    """The pause doubles up to its limit, whether or not an attempt fails."""
    attempts_s = await run(is_responsible=True, error=error)
    for start_s in (0.0, 2 * HOUR_S):
        times_s = [time_s for time_s in attempts_s if start_s <= time_s < start_s + HOUR_S]
        assert times_s[0] - start_s <= 1.5 * POLL_INTERVAL_S
        expected_s = [min(PAUSE_MIN_S * 2**n, PAUSE_MAX_S) for n in range(len(times_s) - 1)]
        pauses_s = [later - earlier - POLL_INTERVAL_S for earlier, later in pairwise(times_s)]
        assert pauses_s == pytest.approx(expected_s, abs=POLL_INTERVAL_S / 2)
        assert expected_s[-1] == PAUSE_MAX_S


async def test_a_follower_does_not_defragment_etcd():
    """Two schedulers would pause two servers at once."""
    assert await run(is_responsible=False) == []
