"""Link losses, drains and failovers of the leader overlap while tasks are slow to start.

No container crashes and no user asks for an update, so the check needs no model of dray: at every
moment every replica must be running on some node.
"""

from __future__ import annotations

from functools import partial

import pytest

from dray.model import Availability, ServiceExtensions
from tests.simulation.scheduler.virtual_time_loop import run_virtual
from tests.simulation.scheduler.world import SchedulerWorld

FAULTS_FROM_S = 15.0
FAULTS_UNTIL_S = 60.0
SETTLE_TIMEOUT_S = 120.0


def running_tasks(world):
    """Return the slots of the tasks that really run, by task id."""
    return {
        run.task.task_id: run.task.slot for node in world.nodes.values() for run in node.running()
    }


async def start_world(seed, loop, *names, **extensions):
    """Return a world with room for everything, in which the services run and start slowly."""
    world = SchedulerWorld(seed, loop)
    world.cpus = 16
    world.begin()
    for name in names:
        replicas = None if name == "all" else 3
        dray = ServiceExtensions(**extensions)
        world.at(3.0, partial(world.apply, name, replicas, dray=dray))
    await world.until(FAULTS_FROM_S)
    assert world.checker.not_as_asked() == []
    world.start_s = 25.0
    return world


def busiest_node(world):
    """Return the node with the most tasks."""
    return max(world.nodes.values(), key=lambda node: len(node.running()))


async def watch_replicas(world, until_s):
    """Let time pass until all is as asked; fail as soon as a replica runs nowhere."""
    slots = set(running_tasks(world).values())
    while world.now_s() < until_s or world.checker.not_as_asked():
        assert world.now_s() < until_s + SETTLE_TIMEOUT_S, world.checker.not_as_asked()
        await world.until(world.now_s() + 0.25)
        assert world.broken == []
        assert slots <= set(running_tasks(world).values()), f"at {world.now_s():.1f} s"


def replace_leader(world):
    """Kill the leader, and start it again 3 s later."""
    for scheduler in world.schedulers:
        if scheduler.is_leading:
            world.kill(scheduler)
            world.at(world.now_s() + 3.0, scheduler.start)


@pytest.mark.parametrize("number", range(30))
def test_no_replica_is_stopped_before_its_successor_serves(number):
    """Whatever overlaps, a replica that ran runs somewhere at every moment."""

    async def main(loop):
        world = await start_world(number, loop, "web")
        rng, nodes = world.rng, list(world.nodes.values())
        for _ in range(rng.randint(2, 6)):
            at_s, node = rng.uniform(FAULTS_FROM_S, FAULTS_UNTIL_S), rng.choice(nodes)
            match rng.choice(("unplug", "unplug", "drain", "leader")):
                case "unplug":
                    world.at(at_s, partial(world.unplug, node, rng.uniform(1.0, 20.0)))
                case "drain":
                    world.at(at_s, partial(world.drain, node.number, Availability.DRAIN))
                    back_s = at_s + rng.uniform(1.0, 20.0)
                    world.at(back_s, partial(world.drain, node.number, Availability.ACTIVE))
                case "leader":
                    world.at(at_s, partial(replace_leader, world))
        await watch_replicas(world, FAULTS_UNTIL_S + 25.0)
        world.end()

    run_virtual(main)


@pytest.mark.parametrize("down_s", [3.0, 10.0, 20.0])
def test_original_tasks_stay_if_their_node_returns_before_replacements_serve(down_s):
    """The node returns before the replacements serve: they are cancelled, global tasks stay too."""

    async def main(loop):
        world = await start_world(1, loop, "web", "all")
        before = running_tasks(world)
        world.unplug(busiest_node(world), down_s)
        await watch_replicas(world, FAULTS_FROM_S + down_s + 40.0)
        assert running_tasks(world) == before
        world.end()

    run_virtual(main)


def test_two_nodes_partitioned_together_for_20_s_keep_their_tasks():
    """Two of a few nodes are cut off for 20 s: nothing is replaced, though starts are quick."""

    async def main(loop):
        world = await start_world(1, loop, "web", "all")
        world.start_s, before = 0.0, running_tasks(world)
        nodes = sorted(world.nodes.values(), key=lambda node: -len(node.running()))
        for node in nodes[:2]:
            world.unplug(node, 20.0)
        await watch_replicas(world, FAULTS_FROM_S + 40.0)
        assert running_tasks(world) == before
        world.end()

    run_virtual(main)


def test_tasks_are_replaced_only_after_the_failover_delay():
    """Within the delay nothing is replaced; a node that stays away is failed over after it."""

    async def main(loop):
        world = await start_world(1, loop, "web", failover_delay_s=15.0)
        world.start_s, before, node = 0.0, running_tasks(world), busiest_node(world)
        world.unplug(node, 10.0)
        await watch_replicas(world, FAULTS_FROM_S + 30.0)
        assert running_tasks(world) == before
        node.power_off()
        await world.until(world.now_s() + 15.0)
        assert len(running_tasks(world)) < len(before)
        await world.until(world.now_s() + 12.0)
        assert world.checker.not_as_asked() == []
        world.end()

    run_virtual(main)
