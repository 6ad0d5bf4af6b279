"""Volumes that no task has survive `docker volume prune`, and can still be removed by dray."""

from __future__ import annotations

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from dray.daemon.log import Logger
from dray.errors import FailedPrecondition
from dray.model import Mount, MountKind
from dray.node.runtime.docker.storage import VolumeKeepers
from dray.node.runtime.interface import VolumeRequest
from dray.node.system.signals import ChangeSignal
from dray.node.volumes.keeping import VolumeKeeping
from tests.contract.runtime.rig import DockerRig, created


async def prune(rig: DockerRig) -> set[str]:
    """Prune all unused volumes, as Docker 20.10 does without `-a`; return those that are left."""

    def run() -> set[str]:
        client = rig.host.docker
        client.volumes.prune({"all": "true"} if client.api.api_version >= "1.42" else None)
        return {volume.name for volume in client.volumes.list()}

    return await asyncio.to_thread(run)


async def test_volumes_outlive_their_container_and_a_prune(rig: DockerRig) -> None:
    """Also read-only ones that dray did not create, and added labels; not Docker's anonymous."""
    async with rig.runtime() as runtime:
        ours, external = rig.name(), rig.name()
        owner = ("dray.cluster-id", rig.cluster_id)
        assert await runtime.ensure_volume(VolumeRequest(ours, labels=(owner,))) is None
        assert await runtime.ensure_volume(VolumeRequest(external)) is None
        mounts = (
            Mount(MountKind.VOLUME, ours, "/ours"),
            Mount(MountKind.VOLUME, external, "/external", read_only=True),
            Mount(MountKind.VOLUME, "", "/scratch"),
        )
        container_id = await created(runtime, rig.request(mounts=mounts))
        await runtime.keep_mounted_volumes(container_id)
        await runtime.label_volume(ours, (owner, ("dray.last-used", "1.0")))
        assert await runtime.remove_volume(external) is not None, "a container has it"
        await runtime.remove(container_id)

        assert await prune(rig) == {ours, f"{ours}.dray-labels", external}
        assert await runtime.list_containers(rig.cluster_id) == ()
        storage = await runtime.list_storage(with_sizes=False)
        assert {v.name: v.users for v in storage.volumes} == {ours: (), external: ()}
        assert await runtime.remove_volume(ours) is None
        assert await prune(rig) == {external}
        await runtime.release_kept_volumes(rig.cluster_id)
        assert await asyncio.to_thread(rig.host.containers, with_ended=True) == []


async def test_volume_keeper_containers_are_recreated_after_a_container_prune(
    rig: DockerRig,
) -> None:
    """Volumes that are not the cluster's get none."""
    async with rig.runtime() as runtime:
        ours, theirs = rig.name(), rig.name()
        for name, cluster_id in ((ours, rig.cluster_id), (theirs, "other")):
            request = VolumeRequest(name, labels=(("dray.cluster-id", cluster_id),))
            assert await runtime.ensure_volume(request) is None
        await runtime.keep_unused_volumes(rig.cluster_id)
        pruned = await asyncio.to_thread(rig.host.docker.containers.prune)
        assert len(pruned["ContainersDeleted"]) == 1
        await runtime.keep_unused_volumes(rig.cluster_id)
        assert await prune(rig) == {ours}


async def test_a_keeper_container_does_not_recreate_a_concurrently_removed_volume(
    rig: DockerRig, monkeypatch
) -> None:
    """An empty volume in place of one that was removed at that moment would hide the loss."""
    find, name = VolumeKeepers._find, rig.name()

    async def find_then_remove(self, kind, wanted, suffix=""):
        found = await find(self, kind, wanted, suffix)
        if (kind, wanted) == ("volumes", name):
            await asyncio.to_thread(rig.host.docker.api.remove_volume, name)
        return found

    monkeypatch.setattr(VolumeKeepers, "_find", find_then_remove)
    async with rig.runtime() as runtime:
        request = VolumeRequest(name, labels=(("dray.cluster-id", rig.cluster_id),))
        assert await runtime.ensure_volume(request) is None
        with pytest.raises(FailedPrecondition):
            await runtime.keep_unused_volumes(rig.cluster_id)
        assert not await runtime.volume_exists(name)


@contextlib.asynccontextmanager
async def run_daemon(rig: DockerRig, directory):
    """Yield the keeping of a new daemon, and a function that returns its next released volumes."""
    reports = asyncio.Queue()

    async def read_released() -> set[str]:
        return {volume.name for volume in (await reports.get()).released}

    async with rig.runtime() as runtime, asyncio.TaskGroup() as group:
        keeping = VolumeKeeping(runtime, directory, ChangeSignal(), Mock(Logger))
        loops = (keeping.run(rig.cluster_id), keeping.send_reports(reports.put))
        tasks = [group.create_task(loop) for loop in loops]
        yield keeping, read_released
        for task in tasks:
            task.cancel()


async def test_prune_removes_only_released_volumes_even_after_a_daemon_restart(
    rig: DockerRig, tmp_path
) -> None:
    """A restart changes nothing, and a volume that a task uses again is protected again."""
    kept, freed, reused, external = (rig.name() for _ in range(4))
    async with rig.runtime() as runtime:
        for name in (kept, freed, reused, external):
            labels = () if name == external else (("dray.cluster-id", rig.cluster_id),)
            assert await runtime.ensure_volume(VolumeRequest(name, labels=labels)) is None
    async with run_daemon(rig, tmp_path) as (keeping, read_released):
        assert await read_released() == set()
        keeping.mark_used([external])
        for _ in range(2):  # the second report follows the whole first pass
            keeping.release([freed, reused])
            assert await read_released() == {freed, reused}
        keepers = await asyncio.to_thread(rig.host.containers, with_ended=True)
        assert {c.name for c in keepers} == {f"dray-keep-{kept}", f"dray-keep-{external}"}
    await asyncio.to_thread(rig.host.docker.containers.prune)
    async with run_daemon(rig, tmp_path) as (keeping, read_released):
        assert await read_released() == {freed, reused}
        keeping.mark_used([reused])
        assert await read_released() == {freed}
        keeping.release([freed])
        assert await read_released() == {freed}
        assert await prune(rig) == {kept, reused, external}
