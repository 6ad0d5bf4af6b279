"""Replication keeps its promises under seeded faults, and the checks notice a broken rule."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport
from dray.errors import FailedPrecondition
from dray.node.volumes import standing
from dray.node.volumes.standing import StandingRounds
from dray.scheduler.features.volumes.core import leases, promotion
from dray.scheduler.features.volumes.core.snapshots import name_snapshot
from dray.scheduler.features.volumes.steps.replicas import inspect_replicas
from dray.scheduler.store.core.keys import node_key
from dray.scheduler.store.interface import Delete, Txn
from tests.simulation.replication import faults
from tests.simulation.replication.node import SimNode
from tests.simulation.replication.pool import Pool
from tests.simulation.replication.world import World, run_story

SEEDS = 27
STANDING_ROUND = "replicated without the leader"


@pytest.mark.parametrize("number", [*range(SEEDS), 37, 68, 93, 1662, 2787])
def test_random_faults_violate_no_replication_invariant(number: int) -> None:
    """One writer, a bounded loss, no destroyed writes; afterwards everything is repaired."""
    print(
        "replay: python -m benchmarks.storage.replication_seeds "
        f"--seeds 1 --first {number} --history"
    )
    assert faults.run_seed(number).checker.violations == []


def test_the_same_seed_produces_the_same_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a failing seed could not be replayed."""
    monkeypatch.setattr("dray.daemon.failures.REPEAT_INTERVAL_S", 0.0)  # it uses the real clock
    assert faults.run_seed(3).format_history() == faults.run_seed(3).format_history()


async def start(world: World) -> None:
    """Start three nodes with automatic failover."""
    world.node_count, world.copies, world.loss_max_s, world.drift = 3, 2, 30.0, 0.0
    await world.start()


async def isolate_writer(world: World) -> None:
    """The writer's node is cut off, and returns after the failover."""
    await start(world)
    await faults.isolate(world, world.checker.home, 25.0)
    await world.settle()


async def deafen_writer(world: World) -> None:
    """The writer's node can send but not receive; its witnesses must not keep its lease alive."""
    await start(world)
    fault = asyncio.create_task(faults.drop_incoming(world, world.checker.home, 40.0))
    await faults.wait_for_takeover(world, 30.0)
    await fault
    await world.settle()


async def remove_volume_loss_during_failover(world: World) -> None:
    """`volume_loss` is removed while the replica is promoted, and the leader has not seen that."""
    await start(world)
    home, clone = world.checker.home, Pool.execute

    def execute(pool: Pool, command: ReplicaCommand) -> ReplicaReport:
        if command.action is ReplicaAction.CLONE and world.loss_max_s:
            world.loss_max_s = 0.0
            world.deploy()
        return clone(pool, command)

    for node in world.nodes.values():
        node.pool.execute = partial(execute, node.pool)
    await faults.cut_power(world, home, 25.0)
    await world.settle()
    assert (world.loss_max_s, world.checker.home) == (0.0, home)


async def lose_writer_with_old_replica(world: World) -> None:
    """The writer's node fails after a minute without snapshots."""
    await start(world)
    await faults.fill_pool(world, world.checker.home, 60.0)
    await faults.cut_power(world, world.checker.home, 25.0)


async def drain_writer(world: World) -> None:
    """The writer's node is drained."""
    await start(world)
    await faults.drain(world, world.checker.home, 25.0)


async def lose_witnesses_in_turn(world: World) -> None:
    """One witness is unreachable for a while; later the other one fails with the leader."""
    await start(world)
    world.checker.may_writer_stop = False
    _, second, third = world.nodes.values()
    await faults.block_port(world, second, 35.0)
    await asyncio.sleep(3.0)
    world.stop_leader(world.leaders[-1])
    await faults.cut_power(world, third, 25.0)


async def lose_node_during_move(world: World) -> None:
    """The node fails while its volumes are held, and the first attempts find no usable replica."""
    await start(world)
    home, *others = world.nodes.values()
    world.set_drained(home, is_drained=True)
    while not world.checker.pins[world.volume_names[0]].is_held:
        await asyncio.sleep(0.05)
    home.power_off()
    await asyncio.gather(*(faults.drain(world, node, 20.0) for node in others))
    await faults.wait_for_takeover(world, faults.FAILOVER_TIMEOUT_S)


async def fail_last_step_of_move(world: World) -> None:
    """The services start again where they were, and an event says why they were stopped."""
    await start(world)
    home = world.checker.home
    holder = world.nodes[world.checker.pins[world.volume_names[0]].replication.holders[0]]

    def execute(command: ReplicaCommand) -> ReplicaReport:
        if command.action is ReplicaAction.CLONE:
            raise FailedPrecondition("the pool is full")
        return Pool.execute(holder.pool, command)

    holder.pool.execute = execute
    world.leaders[-1].move(holder.node_id)
    await asyncio.sleep(20.0)
    await world.settle()
    assert world.checker.home is home
    assert f"a move to {holder.name}, which failed: " in world.format_history()


async def lose_images_and_registry(world: World) -> None:
    """Prune all images; the next leader notices that at once."""
    world.is_registry_down = True
    for node in world.nodes.values():
        node.images.clear()
    world.stop_leader(world.leaders[-1])
    world.elect()
    await asyncio.sleep(10.0)


async def start_without_registry(world: World) -> None:
    """A holder that cannot pull the image is reported, and gets it once the registry is back."""
    await start(world)
    await lose_images_and_registry(world)
    await asyncio.sleep(30.0)
    state = world.checker.pins[world.volume_names[0]].replication
    assert state.problem.endswith("cannot pull web:1: the registry is down")
    world.is_registry_down = False
    await world.settle()
    assert world.nodes[state.holders[0]].images


async def move_without_registry(world: World) -> None:
    """A move to a node that can neither pull nor copy the image stops nothing."""
    await start(world)
    await lose_images_and_registry(world)
    home = world.checker.home
    holders = world.checker.pins[world.volume_names[0]].replication.holders
    world.leaders[-1].move(holders[0])
    await asyncio.sleep(20.0)
    assert world.checker.home is home
    assert "cannot move" in world.format_history()
    world.is_registry_down = False
    await world.settle()


async def lose_writer_for_good(world: World) -> None:
    """After a failover, a third node gets a replica without waiting for the lost one."""
    await start(world)
    old = world.checker.home
    old.power_off()
    await faults.wait_for_takeover(world, faults.FAILOVER_TIMEOUT_S)
    await asyncio.sleep(15.0)
    (third,) = (node for node in world.nodes.values() if node not in (old, world.checker.home))
    assert world.checker.pins[world.volume_names[0]].replication.holders == (third.node_id,)
    old.power_on()
    await world.settle()


async def lose_writer_with_broken_holder(world: World) -> None:
    """The first replica that is chosen cannot be promoted, so the other one is."""
    world.node_count, world.copies, world.loss_max_s, world.drift = 4, 3, 60.0, 0.0
    await world.start()
    broken = []

    def execute(pool: Pool, command: ReplicaCommand) -> ReplicaReport:
        if command.action is ReplicaAction.CLONE and broken in ([], [pool]):
            broken[:] = [pool]
            raise FailedPrecondition("another volume has its name")
        return Pool.execute(pool, command)

    for node in world.nodes.values():
        node.pool.execute = partial(execute, node.pool)
    world.checker.home.power_off()
    await faults.wait_for_takeover(world, faults.FAILOVER_TIMEOUT_S)
    assert broken


async def convert_before_container_is_removed(world: World) -> None:
    """The node removes the stopped container late; the service is not stopped a second time."""
    await start(world)
    pool, refusals = world.checker.home.pool, [1, 2, 3]

    def execute(command: ReplicaCommand) -> ReplicaReport:
        if command.action is ReplicaAction.MOVE_OUT_OF_POOL and refusals:
            refusals.pop()
            raise FailedPrecondition("shop/db.1 uses the volume", retryable=True)
        return Pool.execute(pool, command)

    pool.execute, world.copies = execute, 1
    world.deploy()
    await world.settle()
    assert (refusals, world.format_history().count("stops its writer")) == ([], 1)


async def fail_conversion(world: World) -> None:
    """A conversion that fails before its stop pauses nothing, and a later leader retries it."""
    await start(world)
    pool, name = world.checker.home.pool, world.volume_names[0]

    def execute(command: ReplicaCommand) -> ReplicaReport:
        if command.action is ReplicaAction.PREPARE:
            raise FailedPrecondition("btrfs is not installed")
        return Pool.execute(pool, command)

    pool.execute, world.copies, world.checker.may_writer_stop = execute, 1, False
    world.deploy()
    await asyncio.sleep(3.0)
    await faults.change_leader(world, world.checker.home, 1.0)
    await asyncio.sleep(120.0)
    assert world.checker.pins[name].replication.problem.endswith("btrfs is not installed")
    del pool.execute
    world.checker.may_writer_stop = True
    await asyncio.sleep(180.0)
    assert not pool.volumes[name].is_pooled
    await world.settle()


async def lose_replica(world: World) -> None:
    """The holder's snapshots disappear between two rounds."""
    await start(world)
    world.transfer_s = 1.0
    for node in list(world.nodes.values())[1:]:
        node.pool.snapshots.clear()
    await world.settle()


async def convert_back_without_holder(world: World) -> None:
    """The holder misses the end of the replication, and returns in a later term."""
    await start(world)
    holder = world.nodes[world.checker.pins[world.volume_names[0]].replication.holders[0]]
    holder.power_off()
    world.copies = 1
    world.deploy()
    await asyncio.sleep(15.0)
    await faults.change_leader(world, holder, 1.0)
    holder.power_on()
    await world.settle()


def measure_age_s(world: World, node: SimNode) -> float:
    """Return the age of a node's newest snapshot."""
    return node.now_s() - max(
        s.dated_s for s in node.pool.snapshots[world.volume_names[0]].values()
    )


def find_holder(world: World) -> SimNode:
    """Return the first holder."""
    return world.nodes[world.checker.pins[world.volume_names[0]].replication.holders[0]]


async def lose_writer_after_outage(world: World) -> None:
    """Replicas stay recent for ten minutes without a store, so the next leader can fail over."""
    world.volume_keys = ("data", "wal")
    await start(world)
    await asyncio.sleep(60.0)
    assert not world.checker.counts[STANDING_ROUND], "they are for when the leader is away"
    home, holder = world.checker.home, find_holder(world)
    outage = asyncio.create_task(faults.stop_store(world, home, 600.0))
    for _ in range(598):
        await asyncio.sleep(1.0)
        if measure_age_s(world, holder) > 2 * world.interval_s:
            world.checker.fail("old replica: without a leader")
    world.checker.check_disks()
    home.power_off()
    await outage
    await faults.wait_for_takeover(world, 30.0)
    home.power_on()
    await world.settle()


async def inspect_replica_of_unreachable_writer(world: World) -> None:
    """A replica that the leader has seen outlasts the rounds that go on without it."""
    await start(world)
    term, holder = world.leaders[-1].parts.term, find_holder(world)
    fault = asyncio.create_task(faults.cut_from_leader(world, world.checker.home, 120.0))
    for _ in range(2):
        await asyncio.sleep(55.0)
        (group,) = term.list_groups(term.view().snapshot)
        assert await inspect_replicas(term, group, [holder.node_id])
    await fault
    await world.settle()


async def keep_stale_writer_sending(world: World) -> None:
    """A replaced writer reaches its successor again, whose grant no leader has withdrawn."""
    await start(world)
    old, new = world.checker.home, find_holder(world)
    new.peer.rounds.assign = lambda *_: None
    fault = asyncio.create_task(faults.isolate(world, old, 25.0))
    await faults.wait_for_takeover(world, faults.FAILOVER_TIMEOUT_S)
    world.stop_leader(world.leaders[-1])
    snapshots = dict(new.pool.snapshots[world.volume_names[0]])
    await fault
    await asyncio.sleep(60.0)
    if new.pool.snapshots[world.volume_names[0]] != snapshots:
        world.checker.fail("stale: a replaced writer has changed its successor's snapshots")
    del new.peer.rounds.assign
    world.elect()
    await world.settle()


async def replace_data_without_leader(world: World) -> None:
    """A leader dies after a node has replaced the data: that must not pass for the old copy."""
    await start(world)
    home, name = world.checker.home, world.volume_names[0]
    world.stop_leader(world.leaders[-1])
    home.pool.replacements[name] += 1
    await asyncio.sleep(60.0)
    if world.checker.counts[STANDING_ROUND]:
        world.checker.fail("stale: replaced data was sent with the old lineage")


async def return_during_standing_round(world: World) -> None:
    """The leader's round ends the node's own, so the same data is not sent twice at once."""
    await start(world)
    world.stop_leader(world.leaders[-1])
    world.transfer_s = 100.0
    await asyncio.sleep(2 * world.interval_s)
    world.transfer_s = 0.1
    world.elect()
    await asyncio.sleep(100.0)
    counts = world.checker.counts
    assert (counts["the leader has taken over a round"], counts[STANDING_ROUND]) == (1, 0)


async def lose_leader_during_round(world: World) -> None:
    """A snapshot that the leader has taken, but not sent, does not postpone the node's round."""
    await start(world)
    await asyncio.sleep(60.0)
    snapshots, holder = world.checker.home.pool.snapshots, find_holder(world)
    name, prefix = world.volume_names[0], name_snapshot(holder.node_id, "")
    known = set(snapshots[name])
    while not any(item.startswith(prefix) for item in snapshots[name].keys() - known):
        await asyncio.sleep(0.01)
    world.stop_leader(world.leaders[-1])
    for _ in range(30):
        await asyncio.sleep(world.interval_s / 10)
        assert measure_age_s(world, holder) < 2 * world.interval_s


async def flush_slowly(world: World) -> None:
    """While a holder stores the leader's snapshot, the same difference is not sent again."""
    await start(world)
    await asyncio.sleep(60.0)
    term, holder = world.leaders[-1].parts.term, find_holder(world)
    (group,) = term.list_groups(term.view().snapshot)
    volumes, snapshot_id = (group.volumes[0].for_node,), name_snapshot(holder.node_id, "1")
    world.stop_leader(world.leaders[-1])
    with holder.peer.rounds.observe(ReplicaCommand(ReplicaAction.RECEIVE, volumes, snapshot_id)):
        await asyncio.sleep(4 * world.interval_s)
        assert measure_age_s(world, holder) >= 3 * world.interval_s
    await asyncio.sleep(world.interval_s)
    assert measure_age_s(world, holder) < 2 * world.interval_s


async def remove_holder(world: World) -> None:
    """A removed node gets nothing more, although it keeps its own grant."""
    await start(world)
    holder = find_holder(world)
    away = asyncio.create_task(faults.cut_from_leader(world, holder, 130.0))
    await asyncio.sleep(60.0)
    assert measure_age_s(world, holder) < 2 * world.interval_s
    world.data.commit(Txn((), (Delete(node_key(holder.node_id)),)))
    await asyncio.sleep(3.0)
    world.stop_leader(world.leaders[-1])
    await away
    assert measure_age_s(world, holder) > 65.0


@pytest.mark.slow
@pytest.mark.parametrize(
    "story",
    [
        *(lose_writer_after_outage, inspect_replica_of_unreachable_writer, remove_holder),
        *(keep_stale_writer_sending, replace_data_without_leader, return_during_standing_round),
        *(lose_leader_during_round, flush_slowly),
        *(isolate_writer, deafen_writer, lose_writer_with_old_replica, drain_writer),
        *(remove_volume_loss_during_failover, start_without_registry, lose_writer_for_good),
        *(lose_writer_with_broken_holder, convert_before_container_is_removed),
        *(fail_conversion, fail_last_step_of_move, move_without_registry),
        *(lose_witnesses_in_turn, lose_node_during_move, lose_replica, convert_back_without_holder),
    ],
)
def test_scripted_scenarios_have_no_violation(story) -> None:
    """These are too rare among the seeds, or are the baseline of the test of the checker."""
    assert run_story(1, story).checker.violations == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("story", "owner", "name", "broken", "kind"),
    [
        (isolate_writer, leases, "measure_stopped_s", lambda *_: 0.0, "two writers"),
        (lose_writer_after_outage, StandingRounds, "assign", lambda *_: None, "old replica"),
        (
            inspect_replica_of_unreachable_writer,
            StandingRounds,
            "note_report",
            lambda *_: None,
            "pruned",
        ),
        (keep_stale_writer_sending, standing, "_check_still_holder", lambda *_: None, "stale"),
        (
            replace_data_without_leader,
            Pool,
            "count_replacements",
            lambda *_: 0,
            "stale",
        ),
        (lose_writer_with_old_replica, promotion, "explain_excess_loss", lambda *_: "", "loss"),
        (
            isolate_writer,
            Pool,
            "_set_aside",
            lambda s, n, *_: [s.volumes.pop(n, 0)][:0],
            "destroyed",
        ),
        (
            lose_witnesses_in_turn,
            leases,
            "choose_witnesses",
            lambda v, *_: (max(v.snapshot.nodes),),
            "timeout",
        ),
    ],
)
def test_the_checker_reports_a_violation_when_a_safety_mechanism_is_disabled(
    monkeypatch, story, owner, name, broken, kind
) -> None:
    """Each broken rule is reported as a violation of its kind."""
    monkeypatch.setattr(owner, name, broken)
    monkeypatch.setattr("tests.simulation.replication.world.SETTLE_TIMEOUT_S", 60.0)
    assert run_story(1, story).checker.violations[0].startswith(kind)
