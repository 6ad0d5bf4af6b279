"""A host that shuts down hands its volumes over, with one writer wherever that is interrupted."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.model import VolumeSpec
from dray.node.volumes.handover import SILENCE_TIMEOUT_S
from dray.scheduler.features.volumes.core.handovers import BEGIN_TIMEOUT_S
from dray.scheduler.features.volumes.core.operations import STEPS, Kind, Step
from dray.scheduler.features.volumes.steps import replicas
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core import keys
from tests.simulation.replication import faults
from tests.simulation.replication.operation_scenarios import OUTAGE_S, AppliedWorld
from tests.simulation.replication.pool import Volume
from tests.simulation.replication.world import LEADER, run_story
from tests.support.builders import PROJECT


def play(story):
    """Run a story after the deployment; the checker must find no violation."""

    async def run(world):
        try:
            await world.prepare()
            await story(world)
        finally:
            print(world.format_history())

    assert run_story(1, run, AppliedWorld).checker.violations == []


def list_kinds(world):
    """Return the kinds of the moves and failovers that have succeeded."""
    ended = (item for item in world.checker.operations.values() if not (item.step or item.error))
    return [item.kind for item in ended if item.kind in (Kind.MOVE, Kind.FAILOVER)]


async def replace_leader(world):
    """Stop the leader, and elect another one."""
    world.stop_leader(world.leaders[-1])
    await asyncio.sleep(5.0)
    world.elect()


@pytest.mark.parametrize("step", STEPS[Kind.MOVE], ids=lambda step: step.name)
@pytest.mark.parametrize(
    "fault", ["leader", "older leader", "source off", "source cut", "daemon", "target off", "both"]
)
def test_an_interrupted_handover_has_one_writer(monkeypatch, step, fault):
    """Another leader completes it, also one that knows only moves, as that of 70e288b2."""

    async def story(world):
        source, target, reached = world.checker.home, world.other, asyncio.Event()
        world.checker.on_step = lambda operation: operation.step == step and reached.set()
        reboot = asyncio.create_task(faults.reboot(world, source, OUTAGE_S))
        await asyncio.wait_for(reached.wait(), 60.0)
        if fault == "older leader":
            monkeypatch.setattr(ReplicationView, "is_shutting_down", lambda *_: False)
            monkeypatch.setattr(replicas, "is_handover_due", lambda *_: True)
        if fault.endswith("leader"):
            await replace_leader(world)
        else:
            inject, node = {
                "source off": (faults.cut_power, source),
                "source cut": (faults.isolate, source),
                "daemon": (faults.kill_daemon, source),
                "target off": (faults.cut_power, target),
                "both": (faults.reboot, target),
            }[fault]
            await inject(world, node, 45.0)
        await reboot
        await world.settle()
        if fault.endswith("leader"):
            assert (world.checker.home, list_kinds(world)) == (target, [Kind.MOVE])

    play(story)


@pytest.mark.parametrize("drained", ["source", "target"])
def test_a_stopped_database_leaves_a_drained_node_without_waiting_for_its_holder(drained):
    """The move's other node is off for long, so a third one gets a replica and takes over."""

    async def story(world):
        source, target, reached = world.checker.home, world.other, asyncio.Event()
        (third,) = (node for node in world.nodes.values() if node not in (source, target))
        world.checker.on_step = lambda operation: operation.step == Step.STOP and reached.set()
        if drained == "source":
            world.set_drained(source, is_drained=True)
            await reached.wait()
            target.power_off()
        else:
            shutdown = asyncio.create_task(source.shut_down())
            await reached.wait()
            world.set_drained(target, is_drained=True)
        await world.wait_for(lambda: "it is down" * (third.started_s is None), 45.0)
        if drained == "target":
            await shutdown

    play(story)


def test_the_host_of_the_leader_hands_over_under_the_next_leader():
    """Its scheduler stops first. The writer runs on the replica before the host is off."""

    async def story(world):
        source, target = world.checker.home, world.other
        await asyncio.gather(replace_leader(world), source.shut_down())
        assert target.started_s is not None
        assert list_kinds(world) == [Kind.MOVE]

    play(story)


@pytest.mark.parametrize("missing", ["leader", "replica"])
def test_a_shutdown_does_not_wait_long_for_an_impossible_handover(missing):
    """The volume stays on its node."""

    async def story(world):
        source, began_s = world.checker.home, world.loop.time()
        if missing == "leader":
            world.stop_leader(world.leaders[-1])
        else:
            world.other.power_off()
        await source.shut_down()
        assert world.loop.time() - began_s < SILENCE_TIMEOUT_S + 1.0
        assert world.checker.home is source

    play(story)


def test_a_shutdown_waits_for_a_move_that_takes_long():
    """The wait for a handover to begin is shorter than this one's snapshots."""

    async def story(world):
        source, target, world.transfer_s = world.checker.home, world.other, BEGIN_TIMEOUT_S
        await source.shut_down()
        assert target.started_s is not None
        assert list_kinds(world) == [Kind.MOVE]

    play(story)


def test_the_volumes_of_a_project_stop_together(monkeypatch):
    """The database keeps running while the uploads are slow to catch up."""
    run_round = replicas.run_round

    async def run_slow_round(term, group, *arguments):
        await asyncio.sleep(12.0 * (group.key.volume == "shop_uploads"))
        return await run_round(term, group, *arguments)

    async def story(world):
        source, record = world.checker.home, world.read_snapshot().projects[PROJECT]
        volumes = (*record.spec.volumes, VolumeSpec("uploads", "shop_uploads", copies=2))
        pin = world.checker.pins["shop_data"]
        pin = replace(pin, volume="shop_uploads", replication=replace(pin.replication, leases=()))
        source.pool.volumes[pin.volume] = Volume(is_pooled=True)
        world._put(keys.volume_key(PROJECT, pin.volume), pin)
        record = replace(record, spec=replace(record.spec, volumes=volumes))
        world._put(keys.project_key(PROJECT), record)
        await asyncio.sleep(30.0)
        monkeypatch.setattr(replicas, "run_round", run_slow_round)
        stops_s, target = [], world.other
        world.checker.on_step = lambda op: (
            op.step == Step.STOP and stops_s.append(world.loop.time())
        )
        world.set_drained(source, is_drained=True)
        await world.wait_for(lambda: "not moved" * (len(list_kinds(world)) < 2), 200.0)
        first_s, second_s = stops_s
        assert second_s - first_s < 0.5
        pins = world.read_snapshot().volume_pins.values()
        assert {pin.node_id for pin in pins} == {target.node_id}

    play(story)


async def lose_target_after_move(world, after_s, *, is_isolated=False):
    """Drain the volume's node, and lose the new one; return the old node and its writes."""
    source, moved = world.checker.home, asyncio.Event()
    world.checker.on_step = lambda _: world.checker.home is not source and moved.set()
    world.set_drained(source, is_drained=True)
    await asyncio.wait_for(moved.wait(), 60.0)
    target, writes = world.checker.home, source.pool.volumes["shop_data"].writes
    await asyncio.sleep(after_s)
    if is_isolated:
        others = [LEADER, *(node.name for node in world.nodes.values())]
        world.cuts.update(x for name in others for x in ((target.name, name), (name, target.name)))
    else:
        target.power_off()
    return source, writes


@pytest.mark.parametrize("is_isolated", [False, True])
@pytest.mark.parametrize("after_s", [0.0, 1.5, 3.0, 6.0])
def test_a_handover_whose_target_is_lost_fails_over_by_itself(after_s, is_isolated):
    """The drained node may have the only replica, and hands it on. A cut-off target is fenced."""

    async def story(world):
        target = world.other
        source, writes = await lose_target_after_move(world, after_s, is_isolated=is_isolated)
        (third,) = (node for node in world.nodes.values() if node not in (source, target))
        await world.wait_for(lambda: "it is down" * (third.started_s is None), 60.0)
        assert third.pool.volumes["shop_data"].writes[: len(writes)] == writes
        assert Kind.FAILOVER in list_kinds(world)
        world.cuts.clear()
        target.power_on()
        world.set_drained(source, is_drained=False)
        await world.settle()

    play(story)


def test_a_drained_node_takes_no_failover_that_it_could_not_hand_on():
    """That would give up writes, and start nothing. A user can still return to the old node."""

    async def story(world):
        target = world.other
        (third,) = (n for n in world.nodes.values() if n not in (world.checker.home, target))
        source, writes = await lose_target_after_move(world, 3.0)
        world.set_drained(third, is_drained=True)
        await asyncio.sleep(45.0)
        assert world.checker.home is target
        world.loss_max_s = 0.0
        world.deploy()
        world.set_drained(source, is_drained=False)
        await asyncio.sleep(5.0)
        world.leaders[-1].recover()
        await world.wait_for(lambda: "not recovered" * (world.checker.home is not source), 30.0)
        assert source.pool.volumes["shop_data"].writes[: len(writes)] == writes

    play(story)


def test_a_move_does_not_depend_on_the_first_lease_of_its_target():
    """Its port is blocked, so it runs without a lease, as any such node does."""

    async def story(world):
        target, world.other.is_port_blocked = world.other, True
        world.leaders[-1].move(target.node_id)
        await world.wait_for(lambda: "not moved" * (target.started_s is None), 20.0)
        world.checker.may_writer_stop = False
        await asyncio.sleep(60.0)

    play(story)
