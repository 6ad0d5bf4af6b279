"""Waits keep their length when the leader's clock steps, or a leader with another one follows."""

from __future__ import annotations

import itertools

import pytest

from dray.model import Canary, ServiceExtensions, UpdatePolicy
from dray.scheduler.store.core.keys import rollout_key
from dray.scheduler.store.core.records import RolloutVerdict
from dray.views import RolloutState
from tests.simulation.scheduler.job_tick_checks import JOB, PERIOD_S
from tests.simulation.scheduler.virtual_time_loop import UNIX_AT_START_S, run_virtual
from tests.simulation.scheduler.world import SchedulerWorld
from tests.support.builders import a_key

WAIT_S = 40.0
UPDATES = {
    "rollout": {"update": UpdatePolicy(monitor_s=WAIT_S)},
    "canary": {"dray": ServiceExtensions(canary=Canary((50,), WAIT_S))},
}
STEPS_S = [86_400.0, 15.0, -15.0, -86_400.0]


async def start_world(loop):
    """Return a running cluster with three managers."""
    worlds = (SchedulerWorld(seed, loop) for seed in itertools.count())
    world = next(world for world in worlds if len(world.schedulers) == 3)
    world.begin()
    await world.until(3.0)
    return world


def read_state(world):
    """Return the stored state of the update."""
    return world.decoded(world.data.item(rollout_key(a_key())), RolloutVerdict).state


def find_leader(world):
    """Return the scheduler that leads."""
    return next(scheduler for scheduler in world.schedulers if scheduler.is_leading)


async def step_clock(world, step_s):
    """Set the leader's clock."""
    find_leader(world).clock_off_s = step_s


async def change_leader(world, step_s):
    """Let a manager with another clock take over."""
    world.kill(find_leader(world))
    for scheduler in world.schedulers:
        scheduler.clock_off_s = step_s


async def step_and_restart(world, step_s):
    """Set the clock, and then leave only the store to remember that."""
    leader = find_leader(world)
    leader.clock_off_s = step_s
    await world.until(world.now_s() + 3.0)
    for scheduler in world.schedulers:
        world.kill(scheduler)
    world.restart(leader)


@pytest.mark.slow
@pytest.mark.parametrize("step_s", STEPS_S)
@pytest.mark.parametrize("fault", [step_clock, change_leader, step_and_restart])
@pytest.mark.parametrize("update", UPDATES)
def test_an_update_waits_as_long_as_its_file_says(update, fault, step_s):
    """Only a restarted leader may wait longer, since it takes the earliest plausible time."""

    async def main(loop):
        world = await start_world(loop)
        for until_s in (10.0, 30.0):
            began_s = world.now_s()
            world.apply("web", 1, **UPDATES[update])
            await world.until(until_s)
        await fault(world, step_s)
        extra_s = 15.0 if (fault, step_s) == (step_and_restart, -15.0) else 0.0
        await world.until(began_s + WAIT_S)
        assert read_state(world) is RolloutState.RUNNING
        await world.until(began_s + WAIT_S + 8.0 + extra_s)
        assert (read_state(world), world.broken) == (RolloutState.COMPLETED, [])
        world.end()

    run_virtual(main)


@pytest.mark.slow
@pytest.mark.parametrize("step_s", STEPS_S)
@pytest.mark.parametrize("fault", [step_clock, change_leader])
def test_a_failover_delay_keeps_its_length(fault, step_s):
    """It begins a few seconds after the power cut."""

    async def main(loop):
        world = await start_world(loop)
        world.apply("web", 1, dray=ServiceExtensions(failover_delay_s=25.0))
        await world.until(10.0)
        next(node for node in world.nodes.values() if node.running()).power_off()
        await world.until(20.0)
        await fault(world, step_s)
        await world.until(35.0)
        assert not any(node.running() for node in world.nodes.values())
        await world.until(40.0)
        assert world.broken == []
        assert any(node.running() for node in world.nodes.values())
        world.end()

    run_virtual(main)


def restart_with_clock_ahead(world):
    """Leave only a manager that has seen no timer arrive."""
    leader = find_leader(world)
    for scheduler in world.schedulers:
        world.kill(scheduler)
    leader.clock_off_s += 600.0
    world.restart(leader)


def test_a_failover_delay_begins_again_on_a_manager_that_has_just_started():
    """A failover that is complete stays so."""

    async def main(loop):
        world = await start_world(loop)

        def list_running():
            return [task for node in world.nodes.values() for task in node.running()]

        world.apply("web", 1, dray=ServiceExtensions(failover_delay_s=15.0))
        await world.until(10.0)
        next(node for node in world.nodes.values() if node.running()).power_off()
        await world.until(20.0)
        restart_with_clock_ahead(world)
        await world.until(34.0)
        assert not list_running()
        await world.until(40.0)
        [replacement] = list_running()
        restart_with_clock_ahead(world)
        await world.until(65.0)
        assert (list_running(), world.broken) == ([replacement], [])
        world.end()

    run_virtual(main)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "step_s"),
    [*((step_clock, s) for s in STEPS_S), *((change_leader, s) for s in STEPS_S[:3])],
)
def test_a_schedule_follows_the_wall_clock_and_runs_no_tick_twice(fault, step_s):
    """The ticks that a step skips are not all made up for."""

    async def main(loop):
        world = await start_world(loop)
        world.apply(JOB)
        await world.until(21.0)
        ticks = world.checker.ticks
        ticks.may_go_back = step_s < -3_600.0
        await fault(world, step_s)
        await world.until(60.0)
        wall_s = UNIX_AT_START_S + world.now_s() + step_s
        assert [*world.broken, *ticks.missed(wall_s - 3 * PERIOD_S, wall_s)] == []
        assert len(ticks.runs) <= 60.0 / PERIOD_S + 1
        world.end()

    run_virtual(main)
