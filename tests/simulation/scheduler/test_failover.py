"""How long a slot is without a task when machines are lost: virtual seconds, whole control planes.

Times of the simulation are those of the product's own timers; sockets and disks cost nothing, and
gossip's detection of a silent peer is taken to last 1.5 s to 2 s.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import pytest

from dray.api.v1 import node_pb2
from dray.model import ServiceExtensions, VolumeLoss
from tests.simulation.scheduler.node import SimNode
from tests.simulation.scheduler.slot_downtime import MISSING_MAX_S
from tests.simulation.scheduler.virtual_time_loop import VirtualLoop, run_virtual
from tests.simulation.scheduler.world import SchedulerWorld

CUT_AT_S = 15.0
LIMIT_S = 60.0
SEEDS = range(12)


async def settled(world: SchedulerWorld) -> SimNode:
    """Bring two services to run; return the node with the most of their tasks."""
    world.begin()
    for name in ("web", "api"):
        world.at(3.0, functools.partial(world.apply, name, 3))
    await world.until(CUT_AT_S)
    assert world.checker.not_as_asked() == []
    return max(world.nodes.values(), key=lambda node: len(node.running()))


def replaced_after_s(seed: int, befall: Callable[[SchedulerWorld, SimNode], None]) -> float:
    """Return how long after a fault every slot runs again somewhere.

    Args:
        seed: Of the world: where things run, and every latency.
        befall: What happens to the node with the most tasks.
    """

    async def main(loop: VirtualLoop) -> float:
        world = SchedulerWorld(seed, loop)
        befall(world, await settled(world))
        assert world.checker.not_as_asked() != []
        while world.checker.not_as_asked() and world.now_s() < CUT_AT_S + LIMIT_S:
            await world.until(world.now_s() + 0.05, 0.05)
        world.end()
        assert world.broken == []
        return world.now_s() - CUT_AT_S

    return run_virtual(main)


@pytest.mark.slow
@pytest.mark.parametrize("number", SEEDS)
def test_a_worker_power_cut_fails_over_within_four_seconds(number: int) -> None:
    """Its replicas run elsewhere within four seconds: detection, one plan, one start."""
    assert replaced_after_s(number, lambda _, node: node.power_off()) < 4.0


@pytest.mark.slow
@pytest.mark.parametrize("number", SEEDS)
def test_a_power_cut_of_the_leaders_host_fails_over_promptly(number: int) -> None:
    """Nobody is told. Nodes find it silent and say so, and the next leader judges at once."""
    has_others = False

    def befall(world: SchedulerWorld, node: SimNode) -> None:
        nonlocal has_others
        leader = next(each for each in world.schedulers if each.is_leading)
        has_others = len(world.schedulers) > 1
        world.silence(leader)
        node.power_off()
        leader.kill()
        if not has_others:  # it comes back elsewhere
            world.at(world.now_s() + 2.0, functools.partial(world.restart, leader))

    assert replaced_after_s(number, befall) < (6.0 if has_others else 12.0)


@pytest.mark.slow
@pytest.mark.parametrize("number", SEEDS)
def test_losing_the_leader_and_a_node_fails_over_within_twelve_seconds(number: int) -> None:
    """The lease runs out, another scheduler waits for the nodes and judges: twelve seconds."""

    def befall(world: SchedulerWorld, node: SimNode) -> None:
        leader = next(each for each in world.schedulers if each.is_leading)
        node.power_off()
        world.kill(leader)
        if len(world.schedulers) == 1:  # its service manager starts it again
            world.at(world.now_s() + 2.0, leader.start)

    assert replaced_after_s(number, befall) < 12.0


@pytest.mark.slow
@pytest.mark.parametrize("number", SEEDS)
def test_a_node_daemon_restart_keeps_the_same_tasks_running(number: int) -> None:
    """Its containers go on, nobody takes their place, and the node is ready again."""

    async def main(loop: VirtualLoop) -> None:
        world = SchedulerWorld(number, loop)
        node = await settled(world)
        before = {run.task.task_id for run in node.running()}
        node.kill_daemon()
        await world.until(CUT_AT_S + 8.0)
        node.start_daemon()
        await world.until(CUT_AT_S + 12.0)
        after = {run.task.task_id for run in node.running()}
        wrong = world.checker.not_as_asked()
        world.end()
        assert world.broken == wrong == []
        assert after == before

    run_virtual(main)


@pytest.mark.parametrize("number", range(3))
def test_a_new_leader_only_confirms_the_assignments_that_nodes_hold(number: int) -> None:
    """Nodes of an earlier release get theirs again. No task changes, and later updates arrive."""

    async def main(loop: VirtualLoop) -> None:
        world = SchedulerWorld(number, loop)
        await settled(world)
        busy = [node for node in world.nodes.values() if node.running()]
        before = [set(node.runs) for node in busy]
        leader = next(scheduler for scheduler in world.schedulers if scheduler.is_leading)
        world.kill(leader)
        world.at(world.now_s() + 2.0, leader.start)
        await world.until(CUT_AT_S + 15.0)
        confirmed = [node.was_only_confirmed for node in busy]
        after = [set(node.runs) for node in busy]
        world.apply("web", 6)
        await world.until(CUT_AT_S + LIMIT_S)
        wrong = world.checker.not_as_asked()
        world.end()
        assert world.broken == wrong == []
        assert after == before
        assert any(confirmed)
        assert confirmed == [node.sends_digest for node in busy]

    run_virtual(main)


@pytest.mark.parametrize("number", range(3))
def test_an_anonymous_database_waits_under_the_next_leader_until_its_loss_is_accepted(number):
    """That leader has never heard from the node."""

    async def main(loop: VirtualLoop) -> None:
        world = SchedulerWorld(number, loop)
        world.begin()
        world.at(3.0, functools.partial(world.apply, "web", 1))
        await world.until(CUT_AT_S)
        (home,) = (node for node in world.nodes.values() if node.running())
        others = [node for node in world.nodes.values() if node is not home]
        key = "web.1.x7k2mq@/data"
        volume = node_pb2.NodeVolume(project="shop", key=key, name="a" * 64, has_database=True)
        home._say(volumes=node_pb2.VolumeReport(is_complete=True, volumes=[volume]))
        await world.until(CUT_AT_S + 1.0)
        leader = next(scheduler for scheduler in world.schedulers if scheduler.is_leading)
        home.power_off()
        leader.kill()
        world.at(world.now_s() + 2.0, functools.partial(world.restart, leader))
        await world.until(CUT_AT_S + MISSING_MAX_S - 5.0)  # the world tolerates no longer wait
        assert not any(node.running() for node in others)
        world.apply("web", 1, dray=ServiceExtensions(volume_loss=VolumeLoss.ACCEPT))
        await world.until(world.now_s() + 5.0)
        assert any(node.running() for node in others)
        world.end()
        assert world.broken == []

    run_virtual(main)
