"""A stop that relies on a successor does not begin if that successor may have been lost."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.model import AttemptState, Endpoint, EndpointView, FaultKind, MemberState
from dray.node.agent.core.stop_gate import AWAITS_SUCCESSOR_REASON, may_have_lost_successor
from dray.node.agent.null_adapters import EmptyView
from dray.node.system.faults import FaultRegistry
from tests.support.clusters.checked_node import Machine
from tests.support.clusters.node_agent import EPOCH, NODE, a_task, task_id
from tests.support.deadlines import HANG_TIMEOUT_S

ORDER = replace(a_task(stop=True), needs_successor=True)
ALIVE, SUSPECT, DEAD = MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD


@pytest.mark.parametrize(
    ("successor", "other_node", "is_doubted"),
    [
        (ALIVE, DEAD, False),
        (SUSPECT, ALIVE, True),
        (DEAD, ALIVE, True),
        (None, DEAD, True),
        (None, ALIVE, False),
        (None, MemberState.LEFT, False),
    ],
)
def test_a_successor_may_be_lost_after_a_stall_or_while_a_node_is_down(
    successor, other_node, is_doubted
):
    """Neither the task itself nor another replica counts as its successor."""
    tasks = [(ORDER.slot, 1, ALIVE), (a_task(2).slot, 2, ALIVE), (ORDER.slot, 3, successor)]
    view = SimpleNamespace(
        members=lambda: [SimpleNamespace(state=s) for s in (successor, other_node) if s],
        endpoints=lambda _: [
            EndpointView(Endpoint(slot, task_id(number), EPOCH), NODE, state)
            for slot, number, state in tasks
            if state
        ],
    )
    assert may_have_lost_successor(ORDER, view, has_stalled=False) is is_doubted
    assert may_have_lost_successor(ORDER, view, has_stalled=True)
    assert not may_have_lost_successor(a_task(stop=True), view, has_stalled=True)


def test_a_stall_is_detected_from_an_overdue_timer_or_a_recorded_fault():
    """After a stall, an order may be read before any timer runs."""
    clock = ManualClock()
    faults = FaultRegistry(clock, get_logger("agent"))
    assert not faults.has_stalled()
    faults.late_at_s = clock.monotonic_s() - 1
    assert faults.has_stalled()
    faults.late_at_s += 10
    faults.set_fault_messages("lateness", {FaultKind.DAEMON_LATE: "late"})
    assert faults.has_stalled()


async def test_a_stop_with_a_possibly_lost_successor_waits_for_the_leader(tmp_path, monkeypatch):
    """Until then the container runs, and its report says why."""
    rig = await asyncio.to_thread(Machine, tmp_path / "node")
    async with rig.daemon() as agent:
        await rig.assign(a_task())
        await rig.reached(AttemptState.RUNNING)
        monkeypatch.setattr(EmptyView, "members", lambda _: [SimpleNamespace(state=DEAD)])
        await rig.assign(ORDER)
        await agent.tasks.flush()
        report = agent.tasks.reports[task_id(1)]
        assert (report.state, report.awaits_successor) == (AttemptState.RUNNING, True)
        assert report.reason == AWAITS_SUCCESSOR_REASON
        await rig.assign(a_task(stop=True))
        await rig.reached(AttemptState.STOPPED)
        assert not agent.tasks.reports[task_id(1)].awaits_successor


async def test_a_task_first_seen_with_a_stop_order_is_reported_stopped_unstarted(tmp_path):
    """The leader keeps it assigned until then, and its service does not converge."""
    rig = await asyncio.to_thread(Machine, tmp_path / "node")
    async with rig.daemon(), asyncio.timeout(HANG_TIMEOUT_S):
        for _ in ("while the daemon starts", "later"):
            await rig.assign(a_task(stop=True))
            await rig.reached(AttemptState.STOPPED)
            assert not rig.engine.containers
            await rig.assign()
            await rig.gone()
