"""The agent does on a real Docker Engine what it does on the fake one."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import docker.errors
import pytest

from dray.model import (
    AttemptState,
    ImageOptions,
    Mount,
    MountKind,
    ProjectParts,
    PublishedPort,
    PublishMode,
    RestartCondition,
    RestartPolicy,
    VolumeSpec,
)
from dray.node.agent.agent import Agent
from dray.node.agent.core.container_request import AttemptSpec, build_container_request
from dray.node.runtime.docker.adapter import DockerRuntime
from dray.node.runtime.docker.core.storage import labelled_volume_name
from dray.node.runtime.interface import ContainerNetwork
from tests.lab import BUSYBOX, Host
from tests.lab.images import Image, image_archive
from tests.support.clusters.node_agent import CLUSTER, Rig, a_task, an_entry

S = AttemptState
NEVER = RestartPolicy(RestartCondition.NONE)
IMAGE = ImageOptions(BUSYBOX.reference)
OBEYS = ("sh", "-c", "trap 'exit 0' TERM; while :; do sleep 0.02; done")
TASKS = 8


@pytest.fixture
def rig(host: Host, tmp_path: Path) -> Iterator[Rig]:
    """Lend a node on the engine of a lab host; what it leaves there is removed."""
    rig = Rig(tmp_path / "node", lambda: DockerRuntime(host.docker_socket), network="bridge")
    rig.wait_s = 60.0
    try:
        yield rig
    finally:
        host.start_engine()
        for container in host.containers(with_ended=True):
            with contextlib.suppress(docker.errors.NotFound):
                container.remove(force=True, v=True)
        for volume in host.docker.volumes.list():
            volume.remove(force=True)


def on_host(host: Host) -> dict[str, str]:
    """Return the ids and start times of the containers that run on a host, by name."""
    found = host.containers(f"dray.cluster-id={CLUSTER}")
    return {str(each.name): f"{each.id} {each.attrs['State']['StartedAt']}" for each in found}


def left_on_host(host: Host) -> int:
    """Return how many containers of the cluster there are, running or not."""
    return len(host.containers("dray.cluster-id", with_ended=True))


async def test_a_restarted_daemon_adopts_running_containers(rig: Rig, host: Host) -> None:
    """None is started again, and the new daemon reports all of them."""
    tasks = [a_task(number) for number in range(1, TASKS + 1)]
    entry = an_entry(image=IMAGE, command=OBEYS)
    async with rig.daemon():
        await rig.assign(*tasks, entries=(entry,))
        for number in range(1, TASKS + 1):
            await rig.reached(S.RUNNING, number)
    before = await asyncio.to_thread(on_host, host)
    assert len(before) == TASKS
    async with rig.daemon():
        for number in range(1, TASKS + 1):
            assert (await rig.reached(S.RUNNING, number)).attempt == 1
        assert await asyncio.to_thread(on_host, host) == before
        await rig.assign()
        for number in range(1, TASKS + 1):
            await rig.gone(number)
        assert await asyncio.to_thread(left_on_host, host) == 0


async def test_tasks_survive_a_killed_engine(rig: Rig, host: Host) -> None:
    """With live-restore the containers go on, and so do their attempts."""
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(an_entry(image=IMAGE, command=OBEYS),))
        report = await rig.reached(S.RUNNING)
        await asyncio.to_thread(host.kill_engine)
        await rig.assign(a_task(1), a_task(2), entries=(an_entry(image=IMAGE, command=OBEYS),))
        assert "Docker" in (await rig.reason(2)).reason
        await asyncio.to_thread(host.start_engine)
        await rig.reached(S.RUNNING, 2)
        after = await rig.reached(S.RUNNING)
        assert (after.attempt, after.container_id) == (1, report.container_id)


async def test_a_task_with_a_taken_host_port_starts_once_the_port_is_free(rig: Rig) -> None:
    """The second task says what it lacks, and starts when the first has ended."""
    port = PublishedPort(80, 18_080, mode=PublishMode.HOST)
    entry = an_entry(image=IMAGE, command=OBEYS, ports=(port,))
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,))
        await rig.reached(S.RUNNING)
        await rig.assign(a_task(1), a_task(2), entries=(entry,))
        assert "18080" in (await rig.reason(2)).reason
        await rig.assign(a_task(1, stop=True), a_task(2), entries=(entry,))
        await rig.reached(S.STOPPED)
        await rig.reached(S.RUNNING, 2)


async def test_a_crash_loop_is_counted_and_leaves_nothing_behind(rig: Rig, host: Host) -> None:
    """Attempts grow, the last two containers stay for their output, and go with the task."""
    entry = an_entry(image=IMAGE, command=("sh", "-c", "echo oh no; exit 1"))
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,))
        report = await rig.reached(S.FAILED, attempt=4)
        assert report.restarts >= 3
        assert await asyncio.to_thread(left_on_host, host) <= 3
        await rig.assign()
        await rig.gone()
        assert await asyncio.to_thread(left_on_host, host) == 0


async def test_a_volume_outlives_its_task(rig: Rig, host: Host) -> None:
    """It is made when the leader allows it, with labels that say whose it is."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),)
    entry = an_entry(image=IMAGE, command=OBEYS, mounts=mounts)
    parts = ProjectParts(
        "shop", volumes=(VolumeSpec("data", "shop_data"),), creatable_volumes=("shop_data",)
    )
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,), parts=parts)
        await rig.reached(S.RUNNING)
        await rig.assign()
        await rig.gone()
        volume = await asyncio.to_thread(host.docker.volumes.get, "shop_data")
        assert volume.attrs["Labels"]["dray.volume"] == "data"


async def handled(agent: Agent) -> None:
    """Wait until the removal of volumes that was asked for has been looked at."""
    async with asyncio.timeout(60):
        while agent.volume_remover.is_busy:
            await asyncio.sleep(0.01)


async def test_project_volume_removal_skips_in_use_and_foreign_volumes(
    rig: Rig, host: Host
) -> None:
    """Those of a running task and those of others stay, whatever the leader names."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),)
    entry = an_entry(image=IMAGE, command=OBEYS, mounts=mounts)
    parts = ProjectParts(
        "shop", volumes=(VolumeSpec("data", "shop_data"),), creatable_volumes=("shop_data",)
    )

    def names() -> set[str]:
        return {str(each.name) for each in host.docker.volumes.list()}

    await asyncio.to_thread(host.docker.volumes.create, "foreign")
    async with rig.daemon() as agent:
        await rig.assign(a_task(1), entries=(entry,), parts=parts)
        await rig.reached(S.RUNNING)
        agent.volume_remover.enqueue_removal("shop", ("shop_data", "foreign"))
        await handled(agent)
        assert await asyncio.to_thread(names) == {"shop_data", "foreign"}
        await rig.assign()
        await rig.gone()
        agent.volume_remover.enqueue_removal("shop", ("shop_data", "foreign"))
        await handled(agent)
        assert await asyncio.to_thread(names) == {"foreign"}


def remove_added_labels(host):
    """Remove the companion volumes that hold the labels of Docker's own anonymous volumes."""
    for volume in host.docker.volumes.list():
        if labelled_volume_name(volume.name):
            users = {"volume": volume.name}
            for keeper in host.docker.containers.list(all=True, filters=users, ignore_removed=True):
                keeper.remove(force=True)
            volume.remove()


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["new", "of an earlier release"])
async def test_anonymous_volumes_stay_with_their_slot(rig: Rig, host: Host, is_upgraded) -> None:
    """The image's and the file's keep their data through a crash and a stop; no other is left."""
    image = Image("dray-test/db:1", config={"Volumes": {"/data/": {}}})
    await asyncio.to_thread(lambda: host.load_images(image_archive([image], rig.folder.parent)))
    command = ("sh", "-c", f"echo start | tee -a /data/log /own/log; {OBEYS[2]}")
    mounts = (Mount(MountKind.VOLUME, "", "/own"),)
    entry = an_entry(image=ImageOptions(image.reference), command=command, mounts=mounts)

    async def wait_for_starts(count: int, number: int, attempt: int = 1):
        report = await rig.reached(S.RUNNING, number, attempt)
        container = await asyncio.to_thread(host.docker.containers.get, report.container_id)
        wait = f"until [ $(cat /data/log /own/log | wc -l) = {2 * count} ]; do sleep 0.02; done"
        result = await asyncio.to_thread(container.exec_run, ["timeout", "10", "sh", "-c", wait])
        assert result.exit_code == 0, (count, container.attrs["Mounts"], container.attrs["Args"])
        return container

    if is_upgraded:
        work = AttemptSpec(CLUSTER, "n1", a_task(1), entry, ProjectParts("shop"), 1)
        request = build_container_request(work, ContainerNetwork(), mounts=mounts, shared={})
        runtime = rig.connect()
        await runtime.start((await runtime.create(request)).container_id)
        await runtime.close()
    async with rig.daemon():
        await rig.assign(a_task(1), entries=(entry,))
        await asyncio.to_thread((await wait_for_starts(1, 1)).kill)
        await wait_for_starts(2, 1, attempt=2)
        await rig.assign(a_task(1, stop=True), entries=(entry,))
        await rig.reached(S.STOPPED)
        await rig.assign()
        await rig.gone(1)
    async with rig.daemon():
        await rig.assign(replace(a_task(2), slot=a_task(1).slot), entries=(entry,))
        container = await wait_for_starts(3, 2)
    if is_upgraded:  # as if the daemon had died while it replaced the labels
        await asyncio.to_thread(remove_added_labels, host)
    async with rig.daemon():
        await rig.assign(replace(a_task(2, stop=True), slot=a_task(1).slot), entries=(entry,))
        assert (await rig.reached(S.STOPPED, 2)).container_id == container.id
    runtime = rig.connect()
    stored = (await runtime.list_storage(with_sizes=False)).volumes
    await runtime.close()
    assert sorted((v.project, v.key.partition("@")[2], v.users) for v in stored) == [
        ("shop", path, ("shop/web.1",)) for path in ("/data", "/own")
    ]
