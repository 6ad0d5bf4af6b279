"""Simulates an autoscaled service under a changing load."""

from __future__ import annotations

from dray.model import Autoscale, ServiceExtensions, ServiceKey
from dray.scheduler.planning.scaling.replicas import SCALE_DOWN_WINDOW_S
from dray.scheduler.store.core.keys import scaling_key
from dray.scheduler.store.core.records import ScalingVerdict
from tests.simulation.scheduler.virtual_time_loop import VirtualLoop, run_virtual
from tests.simulation.scheduler.world import SchedulerWorld
from tests.support.builders import a_service, reserving

BOUNDS = Autoscale(2, 8, 50)
KEY = scaling_key(ServiceKey("shop", "web"))
FOLLOWED_S = 40.0  # with a leader that dies meanwhile
GROWN_S = 2 * FOLLOWED_S  # a look in the rise makes two steps, and new replicas count after 30 s


class Scaled:
    """A world with a service that is scaled, and what was decided on it."""

    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        self.world = SchedulerWorld(seed, loop)
        self.world.loads["web"] = 50
        self.decided = [2]

    def begin(self) -> None:
        """Start the world, with faults at the store, and ask for the service."""
        world = self.world
        world.begin()
        scaled_by_load = ServiceExtensions(autoscale=BOUNDS)
        task = a_service(reservations=reserving(0.25)).task
        world.apply("web", 2, task=task, dray=scaled_by_load)
        for scheduler in world.schedulers:
            scheduler.way.conflict_rate = scheduler.way.fault_rate = 0.1

    async def under(self, load: int, duration_s: float) -> int:
        """Let a load last for a time, with faults at the store; return the replicas at its end."""
        world = self.world
        world.loads["web"] = load
        end_s = world.now_s() + duration_s
        while world.now_s() < end_s and not world.broken:
            await world.until(min(end_s, world.now_s() + 1.0), 1.0)
            item = world.data.item(KEY)
            if item is not None:
                replicas = world.decoded(item, ScalingVerdict).replicas
                assert BOUNDS.clamped(replicas) == replicas
                if replicas != self.decided[-1]:
                    self.decided.append(replicas)
        assert not world.broken
        return self.decided[-1]

    async def reaches(self, load: int, replicas: int, within_s: float) -> bool:
        """Let a load last until there are so many replicas; return whether that was in time."""
        end_s = self.world.now_s() + within_s
        while await self.under(load, 1.0) != replicas and self.world.now_s() < end_s:
            pass
        return self.decided[-1] == replicas

    def kill_leader(self) -> None:
        """End the leader's process; it comes back a moment later."""
        for scheduler in [each for each in self.world.schedulers if each.is_leading]:
            self.world.kill(scheduler)
            self.world.at(self.world.now_s() + 2.0, scheduler.start)


def scaled_world(seed: int) -> SchedulerWorld:
    """Run the world of a seed under a load that rises and falls, and assert that it follows."""

    async def main(loop: VirtualLoop) -> SchedulerWorld:
        scaled = Scaled(seed, loop)
        world = scaled.world
        scaled.begin()
        assert await scaled.under(200, FOLLOWED_S) == 2
        assert await scaled.reaches(600, 5, GROWN_S)
        scaled.kill_leader()
        assert await scaled.under(600, FOLLOWED_S) == 5
        assert await scaled.reaches(2_000, 8, GROWN_S)
        scaled.kill_leader()
        assert await scaled.under(200, SCALE_DOWN_WINDOW_S) == 8
        # Each leader that faults of the store depose begins the five minutes again.
        assert await scaled.reaches(200, 2, 2 * SCALE_DOWN_WINDOW_S)
        assert await scaled.under(200, FOLLOWED_S) == 2
        top = scaled.decided.index(8)
        assert scaled.decided[: top + 1] == sorted(scaled.decided[: top + 1])
        assert scaled.decided[top:] == sorted(scaled.decided[top:], reverse=True)
        assert not world.checker.not_as_asked()
        world.end()
        return world

    return run_virtual(main)
