"""Services follow their load whoever leads, and are calm under a constant one."""

from __future__ import annotations

import pytest

from dray.scheduler.planning.scaling.replicas import SCALE_DOWN_WINDOW_S
from tests.simulation.scheduler.autoscaling import FOLLOWED_S, Scaled, scaled_world
from tests.simulation.scheduler.virtual_time_loop import VirtualLoop, run_virtual


@pytest.mark.slow
@pytest.mark.parametrize("number", range(2))
def test_each_load_change_causes_one_scaling_step(number: int) -> None:
    """Where no look falls into a rise and no third leader comes: not a change more, in time."""

    async def main(loop: VirtualLoop) -> None:
        scaled = Scaled(number, loop)
        scaled.begin()
        assert await scaled.under(200, FOLLOWED_S) == 2
        assert await scaled.under(600, FOLLOWED_S) == 5
        scaled.kill_leader()
        assert await scaled.under(600, FOLLOWED_S) == 5
        assert await scaled.under(2_000, FOLLOWED_S) == 8
        scaled.kill_leader()
        assert await scaled.under(200, SCALE_DOWN_WINDOW_S) == 8
        assert await scaled.under(200, FOLLOWED_S) == 2
        assert scaled.decided == [2, 5, 8, 2]
        assert not scaled.world.checker.not_as_asked()
        scaled.world.end()
        assert scaled.world.broken == []

    run_virtual(main)


@pytest.mark.slow
@pytest.mark.parametrize("number", [12, 91])
def test_replicas_follow_the_load(number: int) -> None:
    """Up at once, down after five minutes; never back and forth, whoever leads."""
    assert scaled_world(number).broken == []
