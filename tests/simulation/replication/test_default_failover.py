"""Without `every` and a failover delay, a blip loses nothing and a power cut loses little."""

from __future__ import annotations

import asyncio

import pytest

from dray.scheduler.features.volumes.core import leases
from dray.scheduler.store.core.volume_records import is_armed
from tests.simulation.replication import faults
from tests.simulation.replication.world import World, run_story
from tests.simulation.scheduler.virtual_time_loop import UNIX_AT_START_S


async def start(world: World) -> None:
    """Start three nodes with the defaults."""
    world.use_defaults()
    world.node_count, world.copies, world.loss_max_s, world.drift = 3, 2, 60.0, 0.0
    world.volume_keys, world.transfer_s, world.detection_s = ("data",), 0.05, 1.0
    await world.start()


def get_state(world: World):
    """Return the volume's stored replication state."""
    return world.checker.pins["shop_data"].replication


async def lose_link_briefly(world: World) -> None:
    """A blip of 20 s stops nothing; after one of 27 s the writer starts again where it was."""
    await start(world)
    home, world.checker.may_writer_stop = world.checker.home, False
    await faults.isolate(world, home, 20.0)
    await asyncio.sleep(10.0)
    world.checker.may_writer_stop = True
    await faults.isolate(world, home, 27.0)
    await world.settle()
    assert (world.checker.home, get_state(world).lost_writes) == (home, ())


async def lose_power_with_the_leader(world: World) -> None:
    """The election does not add to the wait, and the loss is recorded with its volume."""
    await start(world)
    home, stored = world.checker.home, world.checker.pins["shop_data"]
    snapshots = world.nodes[get_state(world).holders[0]].pool.snapshots["shop_data"]
    await asyncio.sleep(3.0)
    for _ in range(100):
        await asyncio.sleep(0.3)
        assert world.loop.time() - max(item.writes[-1][1] for item in snapshots.values()) < 5.0
    assert world.checker.pins["shop_data"] is stored, "rounds write nothing to the store"
    home.power_off()
    cut_unix_s = UNIX_AT_START_S + world.loop.time()
    world.stop_leader(world.leaders[-1])
    await asyncio.sleep(7.0)
    world.elect()
    await faults.wait_for_takeover(world, 26.0)
    assert [(x.node_name, x.kept_volume) for x in get_state(world).lost_writes] == [("n1", "")]
    (loss,) = get_state(world).lost_writes
    assert cut_unix_s - 5.0 < loss.since_unix_s < cut_unix_s
    assert cut_unix_s <= loss.unreachable_unix_s < cut_unix_s + 1.5
    home.power_on()
    await world.settle()
    await asyncio.sleep(1.0)
    assert f"shop_{get_state(world).lost_writes[0].kept_volume}" in home.pool.volumes


async def lose_idle_volume(world: World) -> None:
    """An idle volume gets no snapshots, fails over all the same, and turns out to lack nothing."""
    await start(world)
    home = world.checker.home
    home.flush = lambda: None
    await asyncio.sleep(5.0)
    known = set(home.pool.snapshots["shop_data"])
    await asyncio.sleep(90.0)
    assert home.pool.snapshots["shop_data"].keys() <= known
    home.power_off()
    await faults.wait_for_takeover(world, 35.0)
    assert get_state(world).lost_writes
    home.power_on()
    await world.wait_for(lambda: "a loss is reported" * len(get_state(world).lost_writes), 30.0)


async def recover_by_hand_at_once(world: World) -> None:
    """Witnesses revoke after 12 s, but the writer's extended lease lasts longer."""
    await start(world)
    fault = asyncio.create_task(faults.isolate(world, world.checker.home, 36.0))
    await asyncio.sleep(4.0)
    world.leaders[-1].recover()
    await fault
    assert world.checker.counts["recoveries"] == 1


async def reach_witnesses_late(world: World) -> None:
    """A node without witnesses keeps asking them, and needs no write to the store for that."""
    await start(world)
    home = world.checker.home
    home.is_port_blocked = True
    await asyncio.sleep(100.0)
    assert (home.started_s is not None, is_armed(get_state(world).leases)) == (True, False)
    stored, world.checker.may_writer_stop = world.checker.pins["shop_data"], False
    await asyncio.sleep(60.0)
    assert world.checker.pins["shop_data"] is stored
    home.is_port_blocked = False
    await world.wait_for(lambda: "no lease" * (not is_armed(get_state(world).leases)), 5.0)
    acquired = get_state(world).leases
    await asyncio.sleep(60.0)
    assert (get_state(world).leases, get_state(world).problem) == (acquired, "")


@pytest.mark.parametrize(
    "story",
    [
        reach_witnesses_late,
        lose_link_briefly,
        lose_power_with_the_leader,
        lose_idle_volume,
        recover_by_hand_at_once,
    ],
)
def test_a_blip_loses_nothing_and_a_power_cut_little(story) -> None:
    """No story has a second writer or a needless stop."""
    assert run_story(1, story).checker.violations == []


def test_a_leader_that_ignored_the_extension_would_allow_two_writers(monkeypatch) -> None:
    """The simulated fence really enforces the extended lease."""
    monkeypatch.setattr(leases, "has_expired", lambda _, state: state.is_revoked)
    assert run_story(1, recover_by_hand_at_once).checker.violations[0].startswith("two writers")
