"""Anonymous volumes stay with their slot: the agent on a fake engine."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from dataclasses import replace
from pathlib import Path

import pytest

from dray.errors import FailedPrecondition
from dray.model import (
    AttemptState,
    Mount,
    MountKind,
    ProjectParts,
    SlotKey,
    VolumeOptions,
    VolumeSpec,
)
from dray.node.agent.core.anonymous_volumes import list_anonymous_mount_paths
from dray.node.agent.core.container_request import AttemptSpec, build_container_request
from dray.node.runtime.interface import ContainerNetwork
from dray.node.volumes.inventory.written_files import ENTRIES_MAX
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT
from tests.support.clusters.node_agent import CLUSTER, IMAGE, Rig, a_task, an_entry
from tests.support.fakes.engine import FakeEngine, FakeProgram
from tests.support.fakes.runtime import FakeRuntime

SLOW_TO_STOP = ("slow",)
NEXT = 2 << 120  # number of a task whose id, and so its container's name, begins differently


class Node(Rig):
    """A node whose only image declares `VOLUME /data`."""

    def __init__(self, directory):
        seconds = itertools.count(1_700_000_000)
        programs = {SLOW_TO_STOP: FakeProgram(ignores=frozenset({"SIGTERM"}))}
        self.engine = FakeEngine(lambda: float(next(seconds)), images=[IMAGE], programs=programs)
        self.engine.image_volumes[IMAGE] = ("/data",)
        super().__init__(directory, lambda: FakeRuntime(self.engine))

    async def volumes(self, number, attempt=1):
        """Wait until a task runs; return the names of its volumes by path."""
        report = await self.reached(AttemptState.RUNNING, number, attempt)
        return {m.target: m.name for m in self.engine.containers[report.container_id].volumes}

    async def stop_all(self, *numbers):
        """Assign nothing, and wait until these tasks are forgotten."""
        await self.assign()
        for number in numbers:
            await self.gone(number)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    """Return a node."""
    return Node(tmp_path / "node")


def in_slot_1(number):
    """Return a task of the first slot."""
    return replace(a_task(number), slot=a_task(1).slot)


async def test_the_next_task_of_a_slot_inherits_its_volumes(node):
    """After a stop and a restart of the daemon; another slot has its own."""
    options = VolumeOptions(nocopy=True, labels=(("backup", "daily"),))
    entries = (an_entry(mounts=(Mount(MountKind.VOLUME, "", "/cache", volume=options),)),)
    async with node.daemon():
        await node.assign(a_task(1), a_task(2), entries=entries)
        first, second = await node.volumes(1), await node.volumes(2)
        await node.stop_all(1, 2)
    assert first.keys() == {"/data", "/cache"}
    assert not set(first.values()) & set(second.values())
    assert ("backup", "daily") in node.engine.volume_labels[first["/cache"]]
    async with node.daemon():
        await node.assign(in_slot_1(3), entries=entries)
        assert await node.volumes(3) == first
    assert len(node.engine.volumes) == 4


async def fill_from_image(node, directory, name):
    """Give a volume many files, as Docker does before the first start; return its directory."""
    data = directory / name / "_data"

    def fill():
        data.mkdir(parents=True)
        for number in range(ENTRIES_MAX + 1):
            (data / f"{number}.js").touch()
            os.utime(data / f"{number}.js", (1, 1))

    await asyncio.to_thread(fill)
    node.engine.volume_directories[name] = str(data)
    labels = dict(node.engine.volume_labels[name])
    assert "dray.first-used" in labels
    labels["dray.first-used"] = repr(time.time() + 1)  # the engine's clock is not that of files
    node.engine.volume_labels[name] = tuple(sorted(labels.items()))
    return data


@pytest.mark.parametrize("is_pinned", [False, True])
@pytest.mark.parametrize("is_written", [False, True])
async def test_after_a_removal_only_a_written_volume_is_inherited(
    node, tmp_path, is_written, is_pinned
):
    """An unwritten one would hide the code of a new image. It is not deleted."""
    async with node.daemon():
        await node.assign(a_task(1))
        old = (await node.volumes(1))["/data"]
        await node.stop_all(1)
        data = await fill_from_image(node, tmp_path, old)
        if is_written:
            await asyncio.to_thread((data / "7.js").write_text, "edited")
        pinned = VolumeSpec(f"{a_task(1).slot.service}.1.abcdef@/data", old)
        parts = ProjectParts("shop", volumes=(pinned,) if is_pinned else ())
        await node.assign(in_slot_1(NEXT), parts=parts)
        assert ((await node.volumes(NEXT))["/data"] == old) == is_written
    assert old in node.engine.volumes


async def test_an_update_inherits_an_unwritten_volume(node, tmp_path):
    """As under Compose."""
    async with node.daemon():
        await node.assign(a_task(1))
        old = await node.volumes(1)
        await node.assign(replace(a_task(1), stop=True))
        await node.reached(AttemptState.STOPPED, 1)
        await fill_from_image(node, tmp_path, old["/data"])
        entries = (replace(an_entry(), service_revision=2),)
        await node.assign(replace(in_slot_1(NEXT), service_revision=2), entries=entries)
        assert await node.volumes(NEXT) == old


async def test_a_pinned_volume_takes_precedence_for_its_own_slot_only(node):
    """The node also has an older volume of that slot."""
    pinned = VolumeSpec(f"{a_task(1).slot.service}.1.abcdef@/data", "moved")
    parts = ProjectParts("shop", volumes=(pinned,), creatable_volumes=("moved",))
    async with node.daemon():
        await node.assign(a_task(1))
        await node.volumes(1)
        await node.stop_all(1)
        await node.assign(in_slot_1(3), a_task(2), parts=parts)
        assert await node.volumes(3) == {"/data": "moved"}
        assert (await node.volumes(2))["/data"] != "moved"


async def test_a_task_warns_if_its_image_no_longer_has_a_pinned_volume(node):
    """As under Compose, it runs without the files."""
    pinned = VolumeSpec(f"{a_task(1).slot.service}.1.abcdef@/uploads", "old")
    parts = ProjectParts("shop", volumes=(pinned,), creatable_volumes=("old",))
    async with node.daemon():
        await node.assign(a_task(1), parts=parts)
        assert "/uploads" not in await node.volumes(1)
        assert "without its files in /uploads" in node.report(1).reason


async def test_a_missing_pinned_volume_is_not_replaced_by_an_empty_one(node):
    """The task reports it."""
    pinned = VolumeSpec(f"{a_task(1).slot.service}.1.abcdef@/data", "lost")
    async with node.daemon():
        await node.assign(a_task(1), parts=ProjectParts("shop", volumes=(pinned,)))
        await node.until(lambda: "no longer on this node" in str(node.report(1)), "a refusal")
    assert not node.engine.volumes


async def test_keeping_volumes_precedes_container_removal_and_its_failure_is_ignored(
    node, monkeypatch
):
    """No prune finds them unused; a refusal, as on a full disk, does not prevent the removal."""
    existed = []

    async def keep(_, container_id):
        existed.append(container_id in node.engine.containers)
        raise FailedPrecondition("no space left on device")

    monkeypatch.setattr(FakeRuntime, "keep_mounted_volumes", keep)
    async with node.daemon():
        await node.assign(a_task(1))
        await node.volumes(1)
        await node.stop_all(1)
    assert existed == [True]
    assert not node.engine.containers


async def test_the_attempt_after_a_crash_mounts_the_same_anonymous_volumes(node):
    """The next attempt mounts them by name."""
    async with node.daemon():
        await node.assign(a_task(1))
        before = await node.volumes(1)
        node.engine.kill(node.engine.containers[node.report(1).container_id], "SIGKILL")
        assert await node.volumes(1, attempt=2) == before


async def test_a_successor_inherits_volumes_only_after_the_old_container_stopped(node):
    """A node that returns gets the new task while the old one still writes."""
    entries = (an_entry(command=SLOW_TO_STOP, stop_grace_s=0.1),)
    async with node.daemon():
        await node.assign(a_task(1), entries=entries)
        before = await node.volumes(1)
        old = node.engine.containers[node.report(1).container_id]
        await node.assign(a_task(1, stop=True), in_slot_1(NEXT), entries=entries)
        assert await node.volumes(NEXT) == before
        assert not old.is_running


@pytest.mark.parametrize(
    ("survivor", "other"), [(1, NEXT), (NEXT, 1)], ids=["rolled back", "completed"]
)
async def test_start_first_gets_new_volumes_and_the_slot_keeps_the_survivors(node, survivor, other):
    """Both volumes are kept, and the slot continues with that of the task that ran last."""
    async with node.daemon():
        await node.assign(a_task(1))
        volumes = {1: await node.volumes(1)}
        await node.assign(a_task(1), in_slot_1(NEXT))
        volumes[NEXT] = await node.volumes(NEXT)
        assert volumes[1] != volumes[NEXT]
        assert "anonymous volumes are new" in node.report(NEXT).reason
        await node.assign(in_slot_1(survivor))
        await node.gone(other)
        await node.stop_all(survivor)
        await node.assign(in_slot_1(3))
        assert await node.volumes(3) == volumes[survivor]
    assert len(node.engine.volumes) == 2


@pytest.mark.parametrize(
    ("project", "is_job"), [("shop", True), (STANDALONE_SERVICES_PROJECT, False)]
)
async def test_jobs_and_standalone_services_leave_no_volumes(node, project, is_job):
    """Their volumes go with the task, although its specification is gone by then."""
    slot = SlotKey(project, "web", 1)
    entry = replace(an_entry(is_job=is_job), service=slot.service_key)
    async with node.daemon():
        await node.assign(
            replace(a_task(), slot=slot), entries=(entry,), parts=ProjectParts(project)
        )
        assert await node.volumes(1)
        await node.stop_all(1)
    assert not node.engine.volumes


async def test_unlabelled_anonymous_volumes_are_adopted_and_inherited(node):
    """Docker created them, without labels; the container is not replaced."""
    work = AttemptSpec(CLUSTER, "n1", a_task(), an_entry(), ProjectParts("shop"), 1)
    old = node.engine.create(
        build_container_request(work, ContainerNetwork(), mounts=(), shared={})
    )
    node.engine.start(old)
    (volume,) = old.volumes
    async with node.daemon():
        await node.assign(a_task(1))
        assert (await node.reached(AttemptState.RUNNING)).container_id == old.container_id
        node.engine.kill(old, "SIGKILL")
        assert await node.volumes(1, attempt=2) == {"/data": volume.name}
        await node.stop_all(1)
        await node.assign(in_slot_1(2))
        assert await node.volumes(2) == {"/data": volume.name}
    assert list(node.engine.volumes) == [volume.name]


def test_image_volumes_covered_by_other_mounts_get_no_anonymous_volume():
    """Paths are compared as Docker does; a read-only volume gets no data."""
    mounts = (
        Mount(MountKind.VOLUME, "named", "/db/"),
        Mount(MountKind.TMPFS, "", "/run"),
        Mount(MountKind.VOLUME, "", "/fixed", read_only=True),
    )
    spec = an_entry(mounts=mounts).template.container
    declared = ("/db", "/run/", "/fixed", "/conf", "/logs/")
    assert list_anonymous_mount_paths(spec, declared, ["/conf"]) == ["/logs"]
