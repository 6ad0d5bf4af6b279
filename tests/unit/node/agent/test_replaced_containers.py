"""A container that a failover has replaced stays with its changed files until a deployment."""

from __future__ import annotations

import asyncio
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.errors import Unavailable
from dray.model import AttemptState, Mount, MountKind
from dray.node.agent.tasks.replaced_containers import CONTAINERS_PER_SLOT_MAX
from dray.utils.polling import poll
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.runtime import FakeRuntime
from tests.support.ids import task_id
from tests.unit.node.agent.agent_harness import FakeRig
from tests.unit.node.agent.kept_containers import TASK, keeping, wait_for_engine

SLOTS = (TASK.slot,)
UPLOAD = {"/www": None, "/www/photo": b"photo"}


@pytest.fixture
def rig(tmp_path):
    """Return a node with a fake engine."""
    return FakeRig(tmp_path / "node")


async def replace_task(rig, files, number=1, slots=SLOTS, **spec):
    """Run a task that writes files, take it off the node, and return its container."""
    number <<= 100  # a container's name has only the start of its task's id
    task = replace(TASK, task_id=task_id(number))
    await rig.assign(task, entries=(keeping(**spec),), replaced=slots)
    container = rig.engine.containers[
        (await rig.reached(AttemptState.RUNNING, number)).container_id
    ]
    container.files.update(files)
    await rig.assign(replaced=slots)
    await rig.gone(number)
    return container


async def wait_for_report(rig, holds):
    """Return the node's report once a condition holds for it."""
    replaced = rig.agent.replaced
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not holds(replaced.reported):
            await replaced.changed.wait(replaced.changed.version)
    return replaced.reported


def read_archive(path):
    """Return the regular files of an archive."""
    with tarfile.open(path) as archive:
        return {item.name: archive.extractfile(item).read() for item in archive if item.isfile()}


async def test_it_stays_stopped_across_daemons_until_its_slot_is_no_longer_listed(rig):
    """It is no orphan, and a `docker start` does not last."""
    async with rig.daemon():
        container = await replace_task(rig, UPLOAD)
    async with rig.daemon() as agent:
        (kept,) = await wait_for_report(rig, bool)
        assert (kept.name, kept.files.paths) == (container.request.name, ("/www/photo",))
        assert (dict(agent.tasks.states), container.is_running) == ({}, False)
        rig.engine.start(container)
        await wait_for_engine(rig, lambda: not container.is_running)
        await rig.assign()
        await wait_for_report(rig, lambda reported: not reported)
        assert not rig.engine.containers


@pytest.mark.parametrize(
    ("files", "slots"), [({}, SLOTS), ({"/run": None, "/run/x": b"x"}, SLOTS), (UPLOAD, ())]
)
async def test_it_is_removed_without_changed_files_or_by_a_deployment(rig, files, slots):
    """Temporary files do not count."""
    async with rig.daemon():
        await replace_task(rig, files, slots=slots)
        assert not rig.engine.containers


async def test_it_stays_if_its_files_cannot_be_read(rig, monkeypatch):
    """A failure is no answer."""

    async def fail(*_):
        raise Unavailable("the engine is busy")

    monkeypatch.setattr(FakeRuntime, "list_changed_paths", fail)
    async with rig.daemon():
        await replace_task(rig, {})
        (kept,) = await wait_for_report(rig, bool)
        assert (kept.files.problem, len(rig.engine.containers)) == ("the engine is busy", 1)


async def test_it_makes_way_for_the_removal_of_its_volume_and_its_files_are_saved(rig):
    """Until then it holds up no move, but a prune can tell that it has the volume."""
    async with rig.daemon() as agent:
        runtime = agent.steps._runtime
        await replace_task(rig, UPLOAD, mounts=(Mount(MountKind.VOLUME, "", "/data"),))
        await wait_for_report(rig, bool)
        async for _ in poll(SystemClock(), 0.005, HANG_TIMEOUT_S):
            (volume,) = (await runtime.list_storage(with_sizes=False)).volumes
            if volume.has_replaced_container:
                break
        assert (volume.users, volume.has_kept_container) == ((), False)
        assert await runtime.remove_volume(volume.name) is None
        (kept,) = await wait_for_report(rig, lambda items: items[0].archive)
        assert await asyncio.to_thread(read_archive, kept.archive) == {"www/photo": b"photo"}


async def test_the_oldest_of_too_many_is_archived(rig):
    """The archive goes with the next deployment too."""
    async with rig.daemon():
        for number in range(1, CONTAINERS_PER_SLOT_MAX + 2):
            await replace_task(rig, {"/www": None, "/www/photo": b"%d" % number}, number)
        oldest, *_ = await wait_for_report(rig, lambda items: items and items[0].archive)
        assert await asyncio.to_thread(read_archive, oldest.archive) == {"www/photo": b"1"}
        assert len(rig.engine.containers) == CONTAINERS_PER_SLOT_MAX
        await rig.assign()
        await wait_for_report(rig, lambda reported: not reported)
        assert not await asyncio.to_thread(Path(oldest.archive).exists)
