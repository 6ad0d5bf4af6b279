"""What a node reports of dead containers while its Docker Engine does not respond."""

from __future__ import annotations

import asyncio

import pytest

from dray.model import AttemptState, Health
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.tasks import engine_outage
from tests.support.clusters.node_agent import a_task
from tests.support.fakes.runtime import FakeRuntime
from tests.unit.node.agent.agent_harness import FakeRig


@pytest.fixture
def rig(tmp_path, monkeypatch):
    """Return a node that checks its engine without a pause."""
    monkeypatch.setattr(engine_outage, "CHECK_INTERVAL_S", 0.01)
    return FakeRig(tmp_path / "node")


async def crash_under_hung_engine(rig):
    """Start a task, hang the engine, and let the kernel report the exit of the task's process."""
    await rig.assign(a_task(1))
    container_id = (await rig.reached(AttemptState.RUNNING)).container_id
    rig.engine.fall_silent()
    rig.agent.on_process_exited(container_id, may_return=True)
    assert rig.report().health is Health.STARTING, "it must not count as serving meanwhile"
    await rig.until(lambda: rig.report().health is Health.UNHEALTHY, "the outage is reported")
    return rig.report()


async def test_a_crash_under_a_hung_engine_reports_unhealthy_and_restarts_later(rig):
    """The task is unhealthy until the engine is back; its next attempt is reported as usual."""
    async with rig.daemon():
        report = await crash_under_hung_engine(rig)
        assert (report.state, report.health) == (AttemptState.RUNNING, Health.UNHEALTHY)
        assert "exited" in report.reason
        rig.engine.end(report.container_id, 137)
        rig.engine.come_back()
        assert (await rig.reached(AttemptState.RUNNING, attempt=2)).health is Health.NONE


async def test_a_crashed_task_is_reported_stopped_on_order_while_the_engine_hangs(rig):
    """The leader learns of its end, so a singleton can start on another node."""
    async with rig.daemon():
        await crash_under_hung_engine(rig)
        await rig.assign(a_task(1, stop=True))
        assert not (await rig.reached(AttemptState.STOPPED)).next_attempt_unix_s


async def test_after_a_reboot_tasks_report_starting_while_the_engine_is_down(rig, monkeypatch):
    """An engine that does not start with its node leaves the stored state unconfirmed."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(AttemptState.RUNNING)
    rig.engine.reboot()
    rig.engine.go_away()
    monkeypatch.setattr(DataDirectory, "read_boot_id", lambda _: "another boot")
    async with rig.daemon() as agent, asyncio.timeout(rig.wait_s):
        await agent.tasks.reports_changed.wait(0)
        assert rig.report().health is Health.STARTING
        rig.engine.come_back()
        await rig.assign(a_task(1))
        assert (await rig.reached(AttemptState.RUNNING, attempt=2)).health is Health.NONE


async def test_a_start_that_a_reboot_interrupted_ends_in_a_serving_task(rig, monkeypatch):
    """The same container starts after the reboot, so it must not stay marked as not running."""
    with monkeypatch.context() as patch:
        patch.setattr(FakeRuntime, "start", lambda *_, **__: asyncio.Future())
        async with rig.daemon():
            await rig.assign(a_task(1))
            await rig.reached(AttemptState.STARTING)
    rig.engine.reboot()
    monkeypatch.setattr(DataDirectory, "read_boot_id", lambda _: "another boot")
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(AttemptState.RUNNING, attempt=1)
        await rig.until(lambda: rig.report().health is Health.NONE, "the task serves")
        assert not rig.report().reason


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_recorded_process_exit_is_cleared_only_by_a_newer_container_start(
    rig, is_restarted
):
    """An engine that resumes lists the container as running until it has handled the exit."""
    async with rig.daemon() as agent:
        report = await crash_under_hung_engine(rig)
        rig.engine.containers[report.container_id].started_unix_s += is_restarted
        rig.engine.come_back()
        await agent._containers._reconcile_containers()
        assert (report.container_id in agent.tasks.report_overrides) is not is_restarted


async def test_a_task_still_stops_after_repeated_wakeups_of_its_runner(rig):
    """A stop order and the engine check can wake it in consecutive turns of the event loop."""
    async with rig.daemon() as agent:
        await rig.assign(a_task(1))
        await rig.reached(AttemptState.RUNNING)
        for _ in range(10):
            agent._wake_runner(a_task(1).task_id)
            await asyncio.sleep(0)
        await rig.assign(a_task(1, stop=True))
        await rig.reached(AttemptState.STOPPED)
