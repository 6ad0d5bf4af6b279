"""A task starts its own container again, whatever has stopped it."""

from __future__ import annotations

import asyncio
import hashlib
import json
import shutil
from dataclasses import replace

import pytest

from dray.clock import SystemClock
from dray.model import (
    AttemptState,
    ContentKind,
    ContentRef,
    FileMount,
    Mount,
    MountKind,
    NetworkMode,
    ProjectParts,
    RestartCondition,
    RestartPolicy,
    Security,
    VolumeSpec,
)
from dray.node.agent.core.adoption import adopt_task
from dray.node.agent.core.stop_gate import RestartRules
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import ClockReading
from dray.node.agent.tasks.contents import Content
from dray.node.runtime.interface import Container, ContainerIdentity, ContainerState, LogStream
from dray.views import LogLine, LogQuery
from tests.support.clusters.node_agent import CLUSTER, a_task
from tests.unit.node.agent.agent_harness import FakeRig, lengthen_log_tail_timeout
from tests.unit.node.agent.kept_containers import (
    RUNNING,
    TASK,
    keeping,
    run_first,
    stop_and_keep,
    wait_for_engine,
)

NO_RESTART = RestartPolicy(RestartCondition.NONE)


@pytest.fixture
def rig(tmp_path):
    """Return a node with a fake engine."""
    rig = FakeRig(tmp_path / "node")
    rig.engine.now_unix_s = SystemClock().unix_s  # the agent finds runs in a log by its own clock
    return rig


async def test_a_crash_restarts_the_container_and_counts_without_a_pull(rig):
    """The limit on restarts counts runs, not containers."""
    entry = keeping(restart=RestartPolicy(delay_s=0.01, attempts_max=2))
    async with rig.daemon():
        container_id = await run_first(rig, entry)
        rig.engine.images.clear()
        for attempt in (2, 3):
            rig.engine.end(container_id, 1)
            report = await rig.reached(RUNNING, attempt=attempt)
            assert (report.container_id, report.container_number) == (container_id, 1)
            assert report.restarts_total == attempt - 1
        rig.engine.end(container_id, 1)
        await rig.until(lambda: "the limit" in rig.report().reason, "no further restart")
    assert list(rig.engine.containers) == [container_id]
    # An older daemon looks for the container that has the stored attempt in its labels.
    [stored] = json.loads(await asyncio.to_thread((rig.folder / "tasks.json").read_text))["states"]
    assert stored["attempt"] == 1


async def test_a_reboot_restarts_the_container_with_its_secrets_written_again(rig):
    """Secrets are in a tmpfs, which a reboot empties."""
    rig.leader.contents["key"] = Content(b"secret")
    ref = ContentRef(ContentKind.SECRET, "key", "key", digest=hashlib.sha256(b"secret").digest())
    entry = keeping(secrets=(FileMount("key", "/run/secrets/key"),))
    async with rig.daemon():
        container_id = await run_first(rig, entry, ProjectParts("shop", contents=(ref,)))
    rig.engine.reboot()
    await asyncio.to_thread(shutil.rmtree, rig.folder / "run")
    async with rig.daemon():
        assert (await rig.reached(RUNNING, attempt=2)).container_id == container_id
    path = rig.folder / "run" / "secrets" / TASK.task_id / "0"
    assert await asyncio.to_thread(path.read_bytes) == b"secret"


async def test_a_kept_task_resumes_as_a_new_one_across_daemons(rig):
    """It counts its attempts from 1 again."""
    entry = keeping(restart=NO_RESTART)
    async with rig.daemon():
        container_id = await run_first(rig, entry)
        await stop_and_keep(rig, entry)
    async with rig.daemon():
        await rig.assign(TASK, entries=(entry,))
        report = await rig.reached(RUNNING)
        assert (report.container_id, report.attempt, report.has_run_well) == (container_id, 1, True)
        assert not report.interruption
        await stop_and_keep(rig, entry)
        await rig.assign()
        await wait_for_engine(rig, lambda: not rig.engine.containers)


async def test_the_last_task_of_a_service_stops_without_waiting_for_gossip_if_it_is_kept(
    rig, monkeypatch
):
    """Any other task may have a successor that this node has yet to hear of."""
    monkeypatch.setattr(rig.discovery, "wait_until_propagated", lambda _: asyncio.Event().wait())
    async with rig.daemon():
        await run_first(rig, keeping())
        await rig.assign(a_task(stop=True), entries=(keeping(),), kept=(TASK.task_id,))
        assert (await rig.reached(AttemptState.STOPPED)).container_id


async def test_a_kept_container_that_a_user_starts_is_stopped(rig):
    """The leader takes its volumes for unused."""
    async with rig.daemon():
        container = rig.engine.containers[await run_first(rig, keeping())]
        await stop_and_keep(rig, keeping())
        rig.engine.start(container)
        await wait_for_engine(rig, lambda: not container.is_running)


async def test_a_pruned_container_is_replaced_and_reported(rig):
    """The report has the reason, from which the leader makes an event."""
    async with rig.daemon():
        container_id = await run_first(rig, keeping())
        await stop_and_keep(rig, keeping())
    rig.engine.remove(rig.engine.containers[container_id])
    async with rig.daemon():
        await rig.assign(TASK, entries=(keeping(),))
        report = await rig.reached(RUNNING)
    assert (report.container_id != container_id, report.container_number) == (True, 2)
    assert "stopped container was removed" in report.interruption
    assert not report.has_run_well


async def test_a_kept_container_makes_way_for_the_removal_of_its_volume(rig):
    """The engine refuses to remove a volume that any container has."""
    entry = keeping(mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    volumes = (VolumeSpec("data", "shop_data"),)
    parts = ProjectParts("shop", volumes=volumes, creatable_volumes=("shop_data",))
    async with rig.daemon() as agent:
        await run_first(rig, entry, parts)
        await agent.remove_kept_containers("shop_data")
        await stop_and_keep(rig, entry)
        await agent.remove_kept_containers("other")
        assert rig.engine.users("shop_data")
        await agent.remove_kept_containers("shop_data")
        assert not rig.engine.containers


async def test_a_volume_can_be_removed_as_soon_as_its_task_has_stopped(rig):
    """`down -v SERVICE` asks for that before the node has cleaned up."""
    entry = keeping(mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    volumes = (VolumeSpec("data", "shop_data"),)
    parts = ProjectParts("shop", volumes=volumes, creatable_volumes=("shop_data",))
    async with rig.daemon() as agent:
        await run_first(rig, entry, parts)
        await rig.assign(a_task(stop=True), entries=(entry,), parts=parts)
        await rig.reached(AttemptState.STOPPED)
        await agent.remove_kept_containers("shop_data")
        assert not rig.engine.users("shop_data")


@pytest.mark.parametrize("state", [AttemptState.PENDING, AttemptState.STARTING])
@pytest.mark.parametrize("started_unix_s", [50.0, 40.0])
def test_a_new_daemon_tells_the_last_run_from_this_one(state, started_unix_s):
    """The clock may have been set back between the two."""
    stored = TaskState(
        *(TASK.task_id, TASK.slot),
        attempt=3,
        number_offset=-2,
        state=state,
        container_id="c",
        earlier_start_unix_s=50.0,
    )
    identity = ContainerIdentity(CLUSTER, TASK.task_id, 1, TASK.slot)
    exited = Container("c", "c", identity, ContainerState.EXITED, exit_code=0)
    adopted = adopt_task(
        stored,
        replace(exited, started_unix_s=started_unix_s),
        RestartRules(NO_RESTART, keeps_container=True),
        ClockReading(1.0, 60.0),
        is_reboot=False,
    )
    has_run = state is AttemptState.STARTING and started_unix_s != 50.0
    assert (adopted.attempt, adopted.state) == (3, AttemptState.COMPLETED if has_run else state)


async def test_logs_and_the_cause_of_an_exit_know_the_runs_of_a_container(rig, monkeypatch):
    """The engine has one log for all of them."""
    lengthen_log_tail_timeout(monkeypatch)

    async def read(**options):
        lines = rig.agent.create_log_reader(LogQuery("shop", **options)).stream_lines()
        return [line.line async for line in lines if isinstance(line, LogLine)]

    async with rig.daemon() as agent:
        entry = keeping(restart=RestartPolicy(delay_s=0.01, attempts_max=2))
        container_id = await run_first(rig, entry)
        followed = agent.create_log_reader(LogQuery("shop", follow=True)).stream_lines()
        for attempt, text in enumerate((b"one", b"two", b"three"), 1):
            await rig.reached(RUNNING, attempt=attempt)
            rig.engine.write_log(container_id, LogStream.STDOUT, text)
            assert (await anext(followed)).line == text
            if attempt < 3:
                rig.engine.end(container_id, 1)
        await followed.aclose()
        assert await read() == [b"one", b"two", b"three"]
        assert await read(previous=True) == await read(previous=True, tail=1) == [b"two"]
        rig.engine.end(container_id, 1)
        reason = (await rig.reached(AttemptState.FAILED, attempt=3)).reason
        assert ("three" in reason, "two" in reason) == (True, False)
        assert await read(previous=True) == [b"three"]


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize(
    "sharing",
    [
        {"network_mode": NetworkMode.SERVICE, "network_mode_target": "vpn"},
        {"security": Security(ipc_mode="service:vpn")},
    ],
)
async def test_a_container_follows_the_namespace_of_its_owner(rig, sharing, is_replaced):
    """Even without a restart policy or `depends_on`."""
    entries = (keeping(restart=NO_RESTART, **sharing), keeping("vpn"))
    async with rig.daemon():
        await rig.assign(TASK, a_task(2, "vpn"), entries=entries)
        follower, owner = await rig.reached(RUNNING), await rig.reached(RUNNING, 2)
        if is_replaced:
            await rig.assign(TASK, a_task(3, "vpn"), entries=entries)
            owner = await rig.reached(RUNNING, 3)
        else:
            rig.engine.end(owner.container_id, 1)
        report = await rig.reached(RUNNING, attempt=2)
    seen = rig.engine.containers[report.container_id].seen()
    assert (report.attempt, seen.joined_ids) == (2, {owner.container_id})
    assert (report.container_id != follower.container_id) == is_replaced
    assert seen.started_unix_s > rig.engine.containers[owner.container_id].started_unix_s


async def test_a_container_that_dies_with_a_shared_pid_namespace_starts_again(rig):
    """The kernel has killed it, so its restart policy does not apply."""
    security = Security(pid_mode="service:vpn")
    entries = (keeping(restart=NO_RESTART, security=security), keeping("vpn"))
    async with rig.daemon():
        await rig.assign(TASK, a_task(2, "vpn"), entries=entries)
        follower, owner = await rig.reached(RUNNING), await rig.reached(RUNNING, 2)
        rig.engine.end(follower.container_id, 137)
        rig.engine.end(owner.container_id, 1)
        assert (await rig.reached(RUNNING, attempt=2)).container_id == follower.container_id
