"""Simulates a cluster that rebalances after a node has returned."""

from __future__ import annotations

import functools
from collections import Counter

from dray.model import RebalanceMode, ServiceExtensions, ServiceMode, ServiceSpec, SlotKey
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import MovesRecord, RebalancingRecord
from dray.scheduler.store.interface import Put, Txn
from dray.views import RebalanceSettings
from tests.simulation.scheduler.virtual_time_loop import VirtualLoop, run_virtual
from tests.simulation.scheduler.world import SchedulerWorld
from tests.support.builders import a_service, reserving

REPLICAS = {"web": 6, "api": 5}
BUDGETS = {"web": 1, "api": 2}
LOST_AT_S, BACK_AT_S, LIMIT_S = 18.0, 26.0, 60.0


class _World(SchedulerWorld):
    """A world with two services that have disruption budgets."""

    def _spec(self, name: str) -> ServiceSpec:
        return a_service(
            name,
            mode=ServiceMode(replicas=REPLICAS[name]),
            reservations=reserving(cpus=0.1),
            dray=ServiceExtensions(unavailable_max=BUDGETS[name]),
        )

    def moves(self) -> MovesRecord:
        """Return what the leader has stored of its moves."""
        item = self.data.item(keys.REBALANCING_STATUS_KEY)
        return MovesRecord() if item is None else self.decoded(item, MovesRecord)

    def disturbed(self) -> Counter[str]:
        """Return how many slots of each service have two tasks, or none that runs."""
        found: Counter[str] = Counter()
        live = Counter(
            run.task.slot
            for node in self.nodes.values()
            for run in node.runs.values()
            if not run.task.stop
        )
        running = {run.task.slot for node in self.nodes.values() for run in node.running()}
        for name, replicas in REPLICAS.items():
            slots = [SlotKey("shop", name, number) for number in range(1, replicas + 1)]
            found[name] = sum(live[slot] != 1 or slot not in running for slot in slots)
            assert all(slot in running for slot in slots), "a slot does not run"
        return found


def evened_world(seed: int) -> SchedulerWorld:
    """Run the world of a seed in which a node returns, and assert that it is evened out."""

    async def main(loop: VirtualLoop) -> SchedulerWorld:
        world = _World(seed, loop)
        wish = RebalancingRecord(RebalanceSettings(RebalanceMode.ON))
        world.begin()
        world.data.commit(Txn((), (Put(keys.REBALANCING_SETTINGS_KEY, encode(wish)),)))
        for name in REPLICAS:
            world.at(3.0, functools.partial(world.apply, name))
        victim = world.nodes[1]
        world.at(LOST_AT_S, victim.power_off)
        await world.until(BACK_AT_S)
        victim.power_on()
        killed = seed % 2 == 0
        while world.now_s() < BACK_AT_S + LIMIT_S and not world.broken:
            await world.until(world.now_s() + 0.05, 0.05)
            disturbed = world.disturbed()
            assert all(disturbed[name] <= most for name, most in BUDGETS.items()), disturbed
            run = world.moves().run
            if run is not None and run.moved and not killed:
                killed = True
                leader = next(each for each in world.schedulers if each.is_leading)
                world.kill(leader)
                world.at(world.now_s() + 1.0, leader.start)
            if run is not None and run.ended_unix_s:
                break
        counts = [
            sum(not each.task.stop for each in node.running()) for node in world.nodes.values()
        ]
        assert world.broken == []
        assert run is not None
        assert run.ended_unix_s
        assert run.failed == 0
        assert max(counts) - min(counts) <= 1, counts
        await world.until(world.now_s() + 15.0)
        assert world.moves().run == run, "a second look has found something"
        assert world.checker.not_as_asked() == []
        world.end()
        return world

    return run_virtual(main)
