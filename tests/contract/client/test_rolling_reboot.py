"""The leader's real loop reboots a host only when that is safe, with scripted nodes."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.cluster.upgrades import UpgradeReport
from dray.errors import FailedPrecondition
from dray.model import Availability, Health, NodeCondition
from dray.scheduler.commands.core.long_operations import LongOperation, check_may_start
from dray.scheduler.features.reboots.feature import RebootService
from dray.scheduler.features.risks import feature as risks
from dray.scheduler.features.risks.core.effects import UNKNOWN
from dray.scheduler.features.upgrades.core.facts import ClusterFacts, NodeFacts
from dray.scheduler.features.upgrades.feature import UpgradeService
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.interface import Committed, Compare, CompareField, Delete, Put, Txn
from dray.views import RebootPhase, Risk, Takeover, TakeoverPhase, Upgrade, UpgradePhase
from tests.contract.client.rig import SkippingClock, cluster, running
from tests.contract.client.running_tasks import two_running
from tests.support.builders import a_slot, a_task, an_id, node_id

UPGRADE = Put(keys.UPGRADE_KEY, encode(Upgrade(an_id(7), "2", UpgradePhase.STAGING)))
IMPORT = Put(
    keys.takeover_key("blog"), encode(Takeover("blog", node_id(1), "n1", TakeoverPhase.RETURNING))
)


class Reboots:
    """web.1 runs on n1 and web.2 on n2. The test takes the place of the planner and the nodes."""

    def __init__(self, made, client):
        self.made, self.client, self.service = made, client, made.first.app.get(RebootService)
        made.first.relays.scripts = {node_id(1): [], node_id(2): []}
        made.first.app.get(UpgradeService).collect_facts = self._collect_facts
        made.clock.sleep = SkippingClock().sleep  # between the two checks of a drain

    async def _collect_facts(self, snapshot):
        nodes = (NodeFacts(node_id(n), f"n{n}", report=UpgradeReport()) for n in (1, 2))
        return ClusterFacts(tuple(nodes), (), False, ("1",), "1", snapshot.cluster.generation)

    @property
    def record(self):
        """The stored reboot."""
        return self.made.first.mirror.snapshot.reboot

    @property
    def ordered(self):
        """The nodes that were ordered to reboot."""
        opened = self.made.first.relays.opened
        return {node for node, call in opened if call.reboot_host and call.reboot_host.boot_id}

    async def step(self, record):
        """Take one step of the loop."""
        await self.service._step(record, Compare("/fence", CompareField.MOD_REVISION, 0), 10.0)

    async def advance(self):
        """Take steps until the record rests; return what it waits for."""
        await self.made.write(Put("/dray/v1/tick", b"1"))  # the mirror catches up
        before = None
        while self.record != before and self.record.is_running:
            await self.step(before := self.record)
        return self.record.waiting

    async def move_web(self, health=Health.HEALTHY):
        """Let n2 run both replicas."""
        await self.made.assign({1: [], 2: [a_task(2, a_slot(2)), a_task(3, a_slot(1))]})
        self.made.report(running(a_task(3), health=health))
        self.made.lead()

    def observe(self, boot_id, **changes):
        """Change what the leader knows of n1."""
        nodes = dict(self.made.observed.nodes)
        node = nodes[node_id(1)]
        nodes[node_id(1)] = replace(node, info=replace(node.info, boot_id=boot_id), **changes)
        self.made.observed = replace(self.made.observed, nodes=nodes)
        self.made.lead()


@contextlib.asynccontextmanager
async def reboots():
    """Give the cluster before a reboot."""
    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        yield Reboots(made, client)


async def test_a_host_reboots_after_its_drain_and_the_next_one_after_its_services_serve():
    """Each wait ends only with what the nodes report."""
    async with reboots() as rig:
        await rig.client.start_reboot()
        assert "n1 is draining" in await rig.advance()
        await rig.move_web(Health.STARTING)
        assert "n1 is draining" in await rig.advance()
        assert not rig.ordered
        await rig.move_web()
        assert "has not returned" in await rig.advance()
        assert rig.ordered == {node_id(1)}

        rig.observe("second", condition=NodeCondition.DOWN)
        assert "has not returned" in await rig.advance()
        rig.observe("second", condition=NodeCondition.READY, is_catching_up=True)
        assert "has not returned" in await rig.advance()
        rig.observe("second", is_catching_up=False)
        await rig.move_web(Health.UNHEALTHY)
        assert "shop/web must serve" in await rig.advance()
        assert rig.made.first.mirror.snapshot.nodes[node_id(1)].availability is Availability.ACTIVE
        await rig.made.assign({2: []})
        assert "shop/web must serve" in await rig.advance()
        await rig.move_web()
        await rig.advance()
        assert rig.record.done == ("n1",)


async def test_a_step_that_began_before_a_stop_orders_no_reboot():
    """The user's stop was stored while the leader collected its facts."""
    async with reboots() as rig:
        await rig.client.start_reboot(["n1"])
        await rig.move_web()
        await rig.advance()
        record, rig.made.first.relays.opened = rig.record, []
        assert record.phase is RebootPhase.REBOOTING
        await rig.client.update_reboot(stop=True)
        await rig.advance()
        await rig.step(record)
        assert not rig.ordered


@pytest.mark.parametrize("fault", ["refusal", "silence", "unknown outages"])
async def test_no_reboot_starts_while_a_check_has_no_answer(fault, monkeypatch):
    """Nothing is drained either."""

    async def list_unknown(_):
        return SimpleNamespace(reply=SimpleNamespace(risks=[Risk("", UNKNOWN, "", "too slow")]))

    async with reboots() as rig:
        if fault == "unknown outages":
            rig.made.first.app.get(risks.RiskHandlers).list_risks = list_unknown
        elif fault == "silence":
            monkeypatch.setattr("dray.scheduler.features.reboots.feature.ORDER_TIMEOUT_S", 0.01)
            rig.made.first.relays.scripts[node_id(2)] = [asyncio.Event()]
        else:
            rig.made.first.relays.scripts[node_id(2)] = [FailedPrecondition("no systemd")]
        with pytest.raises(FailedPrecondition, match=r"cannot (reboot itself|be predicted)"):
            await rig.client.start_reboot()
        assert rig.record is None


@pytest.mark.parametrize("other", [UPGRADE, IMPORT], ids=["upgrade", "import"])
async def test_a_reboot_neither_starts_nor_goes_on_during_another_operation(other):
    """A return to Compose may begin at any time."""
    async with reboots() as rig:
        await rig.made.write(other)
        with pytest.raises(FailedPrecondition, match="is being"):
            await rig.client.start_reboot()
        await rig.made.write(Delete(other.key))
        await rig.client.start_reboot()
        await rig.move_web()
        await rig.made.write(other)
        assert ("is being" in await rig.advance(), rig.ordered) == (True, set())
        await rig.client.update_reboot(stop=True)
        with pytest.raises(FailedPrecondition, match="is being"):
            await rig.client.update_reboot(stop=False)


async def test_nothing_starts_during_a_reboot():
    """Not even what was checked just before the reboot was stored."""
    async with reboots() as rig:
        conditions = check_may_start(rig.made.first.mirror.snapshot, LongOperation.UPGRADE)
        await rig.client.start_reboot()
        await rig.advance()
        assert not isinstance(await rig.made.writer.commit(Txn(conditions, (UPGRADE,))), Committed)
        for start in (rig.client.start_reboot, rig.client.start_upgrade):
            with pytest.raises(FailedPrecondition, match="are being rebooted"):
                await start()
        with pytest.raises(FailedPrecondition, match="are being rebooted"):
            await rig.client.start_upgrade(rollback=True)
