"""A canary update goes on whatever is lost in the middle of a step: whole control planes."""

from __future__ import annotations

import functools
from collections.abc import Callable

import pytest

from dray.model import Canary, ServiceExtensions, ServiceKey
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.records import RolloutVerdict
from dray.views import RolloutState
from tests.simulation.scheduler.virtual_time_loop import VirtualLoop, run_virtual
from tests.simulation.scheduler.world import SchedulerWorld

WEB = ServiceKey("shop", "web")
CANARY = ServiceExtensions(canary=Canary((10, 50), 4.0))
BEGIN_S, STEP_S, LIMIT_S = 12.0, 15.0, 90.0


def rollout(world: SchedulerWorld) -> RolloutVerdict | None:
    """Return how the service's update stands."""
    item = world.data.item(keys.rollout_key(WEB))
    return None if item is None else world.decoded(item, RolloutVerdict)


def running(world: SchedulerWorld) -> set[int]:
    """Return the revisions that containers of the service run."""
    return {
        run.task.service_revision
        for node in world.nodes.values()
        for run in node.running()
        if run.task.slot.service_key == WEB
    }


def updated(seed: int, befall: Callable[[SchedulerWorld], None]) -> tuple[RolloutState, set[int]]:
    """Return how an update ends to which something happens in its first step, and what runs."""

    async def main(loop: VirtualLoop) -> tuple[RolloutState, set[int]]:
        world = SchedulerWorld(seed, loop, ("web",))
        world.begin()
        world.at(3.0, functools.partial(world.apply, "web", 3, dray=CANARY))
        world.at(BEGIN_S, functools.partial(world.apply, "web", 3, dray=CANARY))
        await world.until(STEP_S)
        state = rollout(world)
        assert state is not None
        assert state.canary is not None
        assert (state.canary.step, state.canary.percent) == (1, 10)
        assert running(world) == {1, 2}
        befall(world)
        await world.until(world.now_s() + 3.0)
        while world.checker.not_as_asked() or is_going(world):
            assert world.now_s() < LIMIT_S
            await world.until(world.now_s() + 0.5)
            assert world.broken == []
        state, revisions = rollout(world), running(world)
        world.end()
        assert state is not None
        return state.state, revisions

    return run_virtual(main)


def is_going(world: SchedulerWorld) -> bool:
    """Return whether the update is under way."""
    state = rollout(world)
    return state is not None and state.state in (RolloutState.RUNNING, RolloutState.ROLLING_BACK)


def lose_leader(world: SchedulerWorld) -> None:
    """End the leader; alone, it comes back."""
    leader = next(each for each in world.schedulers if each.is_leading)
    world.kill(leader)
    world.at(world.now_s() + 2.0, functools.partial(world.restart, leader))


def lose_node(world: SchedulerWorld) -> None:
    """Cut the power of the node that runs the new revision."""
    node = next(
        node
        for node in world.nodes.values()
        if any(run.task.service_revision == 2 for run in node.running())
    )
    node.power_off()


def lose_both(world: SchedulerWorld) -> None:
    """Lose the new task and the leader that would have replaced it."""
    lose_node(world)
    lose_leader(world)


@pytest.mark.slow
@pytest.mark.parametrize("befall", [lose_leader, lose_node, lose_both])
@pytest.mark.parametrize("number", range(4))
def test_a_canary_completes_despite_losing_the_leader_or_a_node_mid_step(
    number: int, befall: Callable[[SchedulerWorld], None]
) -> None:
    """A loss is no failure of the new revision: it gets to the end."""
    assert updated(number, befall) == (RolloutState.COMPLETED, {2})


@pytest.mark.parametrize("number", range(4))
def test_a_canary_can_be_reverted_twice_across_a_leader_loss(number: int) -> None:
    """While the leader is lost, too: the revision before runs, as the newest one."""

    def befall(world: SchedulerWorld) -> None:
        world.revert("web", 1)
        lose_leader(world)
        world.at(world.now_s() + 1.0, functools.partial(world.revert, "web", 1))

    state, revisions = updated(number, befall)
    assert state is RolloutState.COMPLETED
    assert revisions == {1}
