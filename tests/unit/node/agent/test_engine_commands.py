"""`docker stop` and `docker start` stop and start a task, as under Compose."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.model import (
    AttemptState,
    Mount,
    MountKind,
    PublishedPort,
    RestartCondition,
    RestartPolicy,
)
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.tasks import task_steps
from dray.node.core.gossiped_ports import pack_ports
from dray.node.runtime.interface import ContainerState
from tests.support.clusters.node_agent import a_task
from tests.support.fakes.runtime import FakeRuntime
from tests.unit.node.agent.agent_harness import FakeRig
from tests.unit.node.agent.kept_containers import (
    RUNNING,
    TASK,
    keeping,
    run_first,
    stop_and_keep,
    wait_for_engine,
)

FAILED = AttemptState.FAILED
IDS = (TASK.task_id,)
PORTS = (PublishedPort(80, 8080),)


@pytest.fixture
def rig(tmp_path):
    """Return a node with a fake engine."""
    return FakeRig(tmp_path / "node")


async def test_a_stopped_container_waits_for_its_start_also_across_daemons(rig):
    """A script copies its files meanwhile."""
    async with rig.daemon():
        container = rig.engine.containers[await run_first(rig, keeping())]
        rig.engine.stop_by_user(container.container_id)
        report = await rig.reached(FAILED)
        assert report.is_stopped_by_user
        assert not report.next_attempt_unix_s
    async with rig.daemon():
        assert not (await rig.reached(FAILED)).next_attempt_unix_s
        rig.engine.start(container)
        started_unix_s = container.started_unix_s
        report = await rig.reached(RUNNING, attempt=2)
        assert (report.started_unix_s, report.restarts_total) == (started_unix_s, 0)


async def test_a_container_that_starts_while_its_task_is_dropped_is_removed(rig, monkeypatch):
    """The engine describes a container only once `docker restart` has started it."""
    is_asked, has_started, inspect = asyncio.Event(), asyncio.Event(), FakeRuntime.inspect

    async def inspect_after_start(runtime, reference):
        is_asked.set()
        await has_started.wait()
        return await inspect(runtime, reference)

    async with rig.daemon():
        container = rig.engine.containers[await run_first(rig, keeping())]
        rig.engine.stop_by_user(container.container_id)
        await rig.reached(FAILED)
        monkeypatch.setattr(FakeRuntime, "inspect", inspect_after_start)
        rig.engine.start(container)
        await is_asked.wait()
        await rig.assign()
        has_started.set()
        await wait_for_engine(rig, lambda: not rig.engine.containers)
        await rig.gone()


async def test_a_stopped_writer_that_is_started_again_is_killed(rig, tmp_path):
    """The leader has been told that it has stopped, so its successor may run on another node."""
    entries = (keeping(mounts=(Mount(MountKind.BIND, str(tmp_path), "/data"),)),)
    async with rig.daemon():
        container = rig.engine.containers[await run_first(rig, *entries)]
        await rig.assign(a_task(stop=True), entries=entries)
        await rig.reached(AttemptState.STOPPED)
        rig.engine.start(container)
        await wait_for_engine(rig, lambda: not container.is_running)
        assert (await rig.reached(AttemptState.STOPPED)).attempt == 1


async def test_a_successor_with_data_waits_for_a_container_that_was_started_again(
    rig, tmp_path, monkeypatch
):
    """Until the engine has killed it."""
    entries = (keeping(mounts=(Mount(MountKind.BIND, str(tmp_path), "/data"),)),)
    number = 2**127  # a container's name has only the beginning of its task's id
    stopped, successor = a_task(stop=True), replace(a_task(number), slot=TASK.slot)
    may_stop, stop = asyncio.Event(), FakeRuntime.stop

    async def stop_late(*arguments, **options):
        await may_stop.wait()
        await stop(*arguments, **options)

    async with rig.daemon():
        container = rig.engine.containers[await run_first(rig, *entries)]
        await rig.assign(stopped, entries=entries)
        await rig.reached(AttemptState.STOPPED)
        monkeypatch.setattr(FakeRuntime, "stop", stop_late)
        rig.engine.start(container)
        await rig.assign(stopped, successor, entries=entries)
        assert (await rig.reason(number)).reason == "waits for its previous container to stop"
        may_stop.set()
        await rig.reached(RUNNING, number)
        assert not container.is_running


async def test_a_stop_is_noticed_by_the_next_daemon(rig):
    """An upgrade of dray must not start a database under a backup."""
    async with rig.daemon():
        container_id = await run_first(rig, keeping())
    rig.engine.stop_by_user(container_id)
    async with rig.daemon():
        assert not (await rig.reached(FAILED)).next_attempt_unix_s


async def test_a_crash_after_a_stop_and_a_start_is_restarted(rig):
    """The stop concerns only the run that it has ended."""
    async with rig.daemon():
        container = rig.engine.containers[await run_first(rig, keeping())]
        rig.engine.stop_by_user(container.container_id)
        await rig.reached(FAILED)
        rig.engine.start(container)
        await rig.reached(RUNNING, attempt=2)
        rig.engine.end(container.container_id, 1)
        await rig.reached(RUNNING, attempt=3)


@pytest.mark.parametrize(
    ("condition", "attempt", "state"),
    [(RestartCondition.ANY, 2, RUNNING), (RestartCondition.UNLESS_STOPPED, 1, FAILED)],
)
async def test_a_reboot_starts_a_stopped_container_as_docker_does(
    rig, monkeypatch, condition, attempt, state
):
    """Only `always` does."""
    async with rig.daemon():
        entry = keeping(restart=RestartPolicy(condition))
        rig.engine.stop_by_user(await run_first(rig, entry))
        await rig.reached(FAILED)
    monkeypatch.setattr(DataDirectory, "read_boot_id", lambda _: "another boot")
    async with rig.daemon():
        assert not (await rig.reached(state, attempt=attempt)).next_attempt_unix_s


async def test_a_service_that_replaces_its_containers_keeps_its_restart_policy(rig):
    """Swarm's tools rely on that."""
    async with rig.daemon():
        rig.engine.stop_by_user(await run_first(rig, replace(keeping(), keeps_container=False)))
        await rig.reached(RUNNING, attempt=2)


async def test_a_stop_by_a_restarted_engine_is_not_a_users(rig, monkeypatch):
    """Without live-restore, a new engine stops what it finds running, and records that."""
    wait = FakeRuntime.wait

    async def wait_across_restart(*arguments):
        return replace(await wait(*arguments), is_ended_by_engine=True)

    monkeypatch.setattr(FakeRuntime, "wait", wait_across_restart)
    async with rig.daemon():
        rig.engine.stop_by_user(await run_first(rig, keeping()))
        await rig.reached(RUNNING, attempt=2)


async def test_a_startable_container_runs_until_it_is_assigned(rig):
    """It is reported meanwhile, and is not started a second time."""
    async with rig.daemon() as agent:
        container = rig.engine.containers[await run_first(rig, keeping())]
        await stop_and_keep(rig, keeping())
        await rig.assign(kept=IDS, startable=IDS)
        rig.engine.start(container)
        await rig.until(agent.tasks.list_started_kept_tasks, "the start is reported")
        started_unix_s = container.started_unix_s
        await rig.assign(TASK, entries=(keeping(),))
        assert (await rig.reached(RUNNING)).started_unix_s == started_unix_s
        assert not agent.tasks.list_started_kept_tasks()


async def test_a_started_container_is_stopped_once_the_leader_forbids_it(rig):
    """An operation on its volume has begun, or the start was refused."""
    async with rig.daemon() as agent:
        container = rig.engine.containers[await run_first(rig, keeping())]
        await stop_and_keep(rig, keeping())
        await rig.assign(kept=IDS, startable=IDS)
        rig.engine.start(container)
        await rig.until(agent.tasks.list_started_kept_tasks, "the start is reported")
        await rig.assign(kept=IDS)
        await wait_for_engine(rig, lambda: not container.is_running)
        await rig.until(lambda: not agent.tasks.list_started_kept_tasks(), "it is withdrawn")


async def test_a_created_task_gets_a_container_that_runs_only_after_a_start(rig, monkeypatch):
    """It arrives with its stop, and returns to that container."""
    monkeypatch.setattr(task_steps, "RENAME_TIMEOUT_S", 0.0)  # nothing renames it here
    async with rig.daemon():
        await rig.assign(a_task(stop=True), entries=(replace(keeping(), creates_container=True),))
        container_id = (await rig.reached(AttemptState.STOPPED)).container_id
        assert rig.engine.containers[container_id].state is ContainerState.CREATED
        await rig.assign(kept=IDS)
        await rig.gone()
        await rig.assign(TASK, entries=(keeping(),))
        assert (await rig.reached(RUNNING)).container_id == container_id


async def test_a_created_task_without_an_image_fails_once(rig):
    """Its restart policy does not apply, so it delays no drain."""
    rig.engine.images.clear()
    async with rig.daemon():
        await rig.assign(a_task(stop=True), entries=(replace(keeping(), creates_container=True),))
        assert not (await rig.reached(AttemptState.REJECTED)).next_attempt_unix_s


async def test_a_node_announces_no_port_of_a_container_that_a_user_has_stopped(rig):
    """It does again after `docker start`."""

    async def wait_for_ports(ports):
        discovery, version = rig.discovery, -1
        while discovery.services[TASK.slot.service_key].published != pack_ports(ports):
            version = await discovery.changed.wait(version)
        return discovery.services[TASK.slot.service_key].service_revision

    async with rig.daemon():
        container = rig.engine.containers[await run_first(rig, keeping(ports=PORTS))]
        await rig.published(1)
        rig.engine.stop_by_user(container.container_id)
        await rig.reached(FAILED)
        assert await wait_for_ports(()) == 0
        rig.engine.start(container)
        await rig.reached(RUNNING, attempt=2)
        assert await wait_for_ports(PORTS) == 1
