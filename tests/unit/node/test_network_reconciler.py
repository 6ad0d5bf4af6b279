"""The network follows peers and configuration, and misses no change."""

import asyncio
import contextlib

from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.errors import Unavailable
from dray.node.features.networking.feature import (
    RECONCILE_INTERVAL_MIN_S,
    RETRY_INTERVAL_S,
    NetworkReconciler,
)
from tests.contract.facts.builders import member
from tests.unit.node.gossip_views import Gossip


class Machine:
    """Is kept. What is wanted of it is a word for the configuration, and the number of members."""

    def __init__(self):
        """Begin with two members."""
        self.gossip, self.clock = Gossip(), ManualClock()
        self.keeper = NetworkReconciler(self.clock, get_logger("test"))
        self.config, self.refused = "first", set()
        self.looks, self.made = 0, []

    def configure(self, config):
        """Give the node another configuration."""
        self.config = config
        self.keeper.mark_reconfigured()

    def wanted_by(self, view):
        """Count the look."""
        self.looks += 1
        return self.config, len(list(view.members()))

    async def ensure(self, wanted):
        """Take a second."""
        self.made.append(wanted)
        await self.clock.sleep(1.0)
        if wanted[0] in self.refused:
            raise Unavailable("the engine is away")


@contextlib.asynccontextmanager
async def kept():
    """Give a machine whose first network is made."""
    made = Machine()
    running = asyncio.create_task(made.keeper.run(made.gossip, made.wanted_by, made.ensure))
    await made.clock.advance(5.0)
    yield made
    running.cancel()


async def test_a_new_peer_is_applied_at_once():
    """After a calm nothing is waited for."""
    async with kept() as machine:
        machine.gossip.store.put_member(member("c"))
        await machine.gossip.tell()
        await machine.clock.advance(0.0)
        assert machine.made == [("first", 2), ("first", 3)]


async def test_a_rollout_causes_few_peer_scans():
    """Each look goes through all members, and endpoints are nothing to the network's peers."""
    async with kept() as machine:
        for slot in range(1, 101):
            await machine.gossip.publish("a", slot)
            await machine.clock.advance(0.01)
        assert machine.looks <= 2 + 1.0 / RECONCILE_INTERVAL_MIN_S
        assert machine.made == [("first", 2)]


async def test_a_config_that_arrives_during_a_reconcile_is_applied():
    """No news of gossip has to follow it."""
    async with kept() as machine:
        machine.configure("second")
        await machine.clock.advance(0.5)
        machine.configure("third")
        await machine.clock.advance(5.0)
        assert [config for config, _ in machine.made] == ["first", "second", "third"]


async def test_a_failed_config_is_retried_and_reverting_reapplies_the_previous_one():
    """Also if what is wanted by then was there before."""
    async with kept() as machine:
        machine.refused = {"second"}
        machine.configure("second")
        await machine.clock.advance(1.5 + RETRY_INTERVAL_S)
        machine.configure("first")
        await machine.clock.advance(10.0)
        assert [config for config, _ in machine.made] == ["first", "second", "second", "first"]
