"""Pooled volumes work with a real engine like others, and their changes survive interruptions."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from dray.cluster.backup_jobs import BackupSource, VolumeBackupJob
from dray.errors import FailedPrecondition, NotFound
from dray.node.commands.cleanup import release_pool
from dray.node.features.volumes.backups.context import JobContext, ScratchDirectories
from dray.node.features.volumes.backups.save import back_up_volumes
from dray.node.runtime.interface import Refused
from dray.node.volumes.local.directories import _refer_to_volume
from dray.node.volumes.pool import btrfs, conversion
from dray.node.volumes.pool.engine_volumes import LABEL_POOL
from dray.views import TransferProgress, VolumeTarget
from tests.contract.runtime.rig import DockerRig, Program, running
from tests.integration.runtime.cgroups import find_cgroup_from_outside
from tests.integration.runtime.pool_faults import Crashes
from tests.integration.runtime.pool_node import (
    CLUSTER_ID,
    DB,
    LOG,
    Node,
    a_volume,
    mount_of,
    open_node,
)
from tests.lab.wait import until_in_thread, wait_for
from tests.support.fakes.engine import FakeProgram

WAL = a_volume("wal")
TARGET = VolumeTarget("", "shop_db", "shop")
# The second volume is never ahead of the first, nor more than one step behind it.
COUNTS = Program(("sh", "-c", "while :; do echo >>/data/n; echo >>/wal/n; done"), FakeProgram())


async def test_a_pooled_volume_supports_all_plain_volume_operations(
    rig: DockerRig, tmp_path: Path
) -> None:
    """The image's files, listing, archives, restores and removal work as on a plain volume."""
    async with open_node(tmp_path, rig) as node:
        await node.create()
        user = await node.run_shell("echo old >/etc/file", mount_of(target="/etc"))
        assert await node.read(file="passwd")
        (listed,) = (await node.runtime.list_storage(with_sizes=True)).volumes
        assert (listed.project, listed.key, listed.users) == ("shop", "db", ("shop/web.3",))
        assert listed.size_bytes
        await node.write(bytes(65_536), file="deleted")
        await node.do("SNAPSHOT", snapshot_id="s1")
        await asyncio.to_thread((await node.locate() / "deleted").unlink)
        (listed,) = (await node.runtime.list_storage(with_sizes=True)).volumes
        assert listed.snapshot_bytes == 65_536
        assert isinstance(await node.runtime.remove_volume("shop_db"), Refused)
        await node.runtime.remove(user)

        archive = [piece async for piece in node.transfers.read(TARGET, is_manifest=False)]
        await node.write(b"new")

        async def read_archive():
            for piece in archive:
                yield piece

        await node.transfers.replace(TARGET, CLUSTER_ID, read_archive())
        async with node.runtime.open_volume("shop_db") as helper:
            api = rig.host.docker.api
            target = (await asyncio.to_thread(api.inspect_container, helper))["Mounts"][0]
            chunks, _ = await asyncio.to_thread(api.get_archive, helper, target["Destination"])
            assert b"old\n" in await asyncio.to_thread(b"".join, chunks)

        await node.runtime.remove_engine_volume("shop_db")
        with pytest.raises(NotFound):
            await node.do("SNAPSHOT", snapshot_id="s2")
        await node.create()
        assert await node.read("shop_db.orphaned") == b"old\n"
        assert await asyncio.to_thread(os.listdir, await node.locate()) == []
        for name in await node.list_volumes():
            assert await node.runtime.remove_volume(name) is None
        assert await node.list_directory("volumes", "snapshots", "staging", "incoming") == []


async def test_snapshots_under_running_writers_are_consistent(
    rig: DockerRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Snapshots and backups of two volumes are of one instant; a used volume is not replaced."""
    async with open_node(tmp_path, rig) as node:
        node.pauses.find_cgroup = find_cgroup_from_outside
        await node.create(DB)
        await node.create(WAL)
        request = rig.request(COUNTS, mounts=(mount_of(DB), mount_of(WAL, "/wal")))
        writer = await running(node.runtime, request)
        await until_in_thread((await node.locate("shop_wal") / "n").exists)
        report = await node.do("SNAPSHOT", DB, WAL, snapshot_id="s1")
        assert report.paused_s > 0
        assert (await node.do("SNAPSHOT", snapshot_id="s2")).paused_s == 0
        assert [paused_s for _, paused_s in await back_up(node, "shop_db")] == [0]
        wait_for_write_after_next_snapshot(monkeypatch)
        (first, paused_s), (second, _) = await back_up(node, "shop_db", "shop_wal")
        assert paused_s > 0
        assert first - second in (0, 1)
        await node.do("PREPARE")
        clones = a_volume("db", "second"), a_volume("wal", "second")
        for action in ("CLONE", "DEMOTE", "MOVE_OUT_OF_POOL"):
            with pytest.raises(FailedPrecondition, match="uses volume"):
                await node.do(action, *clones, snapshot_id="s1")

        await asyncio.to_thread(rig.host.docker.api.kill, writer)
        await node.runtime.wait(writer)
        report = await node.do("CLONE", *clones, snapshot_id="s1", suffix="old")
        assert report.kept_volumes == ("db.old", "wal.old")
        count = len(await node.read(file="n"))
        assert count - len(await node.read("shop_wal", "n")) in (0, 1)
        await node.run_shell(f"test $(wc -c </data/n) = {count}")


def wait_for_write_after_next_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup pauses nothing if the writer happens to get no CPU time between its snapshots."""
    create_snapshot = btrfs.create_snapshot

    def create_and_wait(source: Path, target: Path, *, is_read_only: bool) -> None:
        monkeypatch.setattr(btrfs, "create_snapshot", create_snapshot)
        create_snapshot(source, target, is_read_only=is_read_only)
        size = (target / "data/n").stat().st_size
        wait_for(lambda: (source / "data/n").stat().st_size > size, "a write")

    monkeypatch.setattr(btrfs, "create_snapshot", create_and_wait)


async def back_up(node: Node, *names: str) -> list[tuple[int, float]]:
    """Run a backup job; return the size of each volume's file, and the pause."""
    sizes, reports = [], []

    async def upload(directory: str, **_: object):
        sizes.append(await asyncio.to_thread(os.path.getsize, f"{directory}/n"))
        return SimpleNamespace(snapshot_id="id", size_bytes=0, added_bytes=0)

    async def send(report) -> None:
        reports.append(report.saved.paused_s)

    context = JobContext(
        SimpleNamespace(pauses=node.pauses, steps=SimpleNamespace(journals=None)),
        *(node.runtime, node.transfers),
        *(ScratchDirectories(node.pool.directory.with_name("scratch"), LOG), node.clock),
        SimpleNamespace(back_up=upload, list_snapshots=lambda _: asyncio.sleep(0)),
        *("n1", "", send, TransferProgress("connecting")),
    )
    await back_up_volumes(context, VolumeBackupJob("shop", tuple(map(BackupSource, names)), 10.0))
    return list(zip(sizes, reports, strict=True))


async def copy_quickly(source: str, target: str) -> None:
    """Stand in for the two workers, whose start would take most of the test's time."""
    await (await asyncio.create_subprocess_exec("cp", "-a", source, target)).wait()


async def remove_quickly(path: str) -> None:
    """Stand in for the worker that removes a directory."""
    await (await asyncio.create_subprocess_exec("rm", "-rf", path)).wait()


async def test_a_conversion_or_clone_interrupted_at_any_step_keeps_data_and_can_be_retried(
    rig: DockerRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash at any step the volume has its data, and the command can be repeated."""
    monkeypatch.setattr(conversion, "copy_directory", copy_quickly)
    monkeypatch.setattr(conversion, "remove_directory", remove_quickly)
    crashes = Crashes(monkeypatch)
    async with open_node(tmp_path, rig) as node:
        await node.create(is_replicated=False)
        await node.write(b"data")
        for step in itertools.count(1):
            was_interrupted = False
            for action in ("MOVE_INTO_POOL", "MOVE_OUT_OF_POOL"):
                was_interrupted |= await crashes.interrupt(node, step, node.do(action))
                assert (await node.list_volumes(), await node.read()) == (["shop_db"], b"data")
                report = await node.do(action)
                assert report.volumes[0].is_writable == (action == "MOVE_INTO_POOL")
            assert await node.list_directory("volumes", "incoming") == []
            if not was_interrupted:
                break
        assert step > 7

        await node.do("MOVE_INTO_POOL")
        await node.do("SNAPSHOT", snapshot_id="s1")
        for step in itertools.count(1):
            await node.write(b"diverged")
            clone = a_volume(lineage=str(step))
            command = node.do("CLONE", clone, snapshot_id="s1")
            was_interrupted = await crashes.interrupt(node, step, command)
            assert await node.read() in (b"data", b"diverged")
            await node.do("CLONE", clone, snapshot_id="s1")
            assert await node.list_volumes() == ["shop_db", "shop_db.kept"]
            assert (await node.read(), await node.read("shop_db.kept")) == (b"data", b"diverged")
            await node.runtime.remove_volume("shop_db.kept")
            if not was_interrupted:
                break


async def test_conversion_and_leaving_keep_data_and_metadata(
    rig: DockerRig, tmp_path: Path
) -> None:
    """Metadata survives both directions, and a node that leaves keeps all data in plain volumes."""
    async with open_node(tmp_path, rig) as node:
        await node.create(is_replicated=False)
        script = "echo data >/data/file; chown -R 70:71 /data; chmod 700 /data"
        await node.runtime.remove(await node.run_shell(script))
        foreign = await asyncio.to_thread(
            rig.host.docker.containers.create,
            rig.request().spec.image.reference,
            "true",
            volumes=["shop_db:/data"],
        )
        for action in ("PREPARE", "MOVE_INTO_POOL"):
            with pytest.raises(FailedPrecondition, match=foreign.name):
                await node.do(action)
        await asyncio.to_thread(foreign.remove)
        with pytest.raises(FailedPrecondition, match="does not belong"):
            await node.do("MOVE_INTO_POOL", a_volume(project="other"))
        await node.do("PREPARE")

        await node.create(WAL)
        await node.write(b"replica", "shop_wal")
        await node.do("SNAPSHOT", WAL, snapshot_id="s1")
        await node.do("CLONE", snapshot_id="s1", source="shop_wal", suffix="old")
        await node.do("DEMOTE", WAL, DB, snapshot_id="s1")
        await node.runtime.remove_volume("shop_db.kept")
        await release_pool(node.runtime, CLUSTER_ID, keep_replicas=True)
        assert await node.list_volumes() == ["shop_db.old", "shop_wal.replica"]
        assert LABEL_POOL not in dict((await node.runtime.find_volume("shop_db.old")).labels)
        assert await asyncio.to_thread(os.listdir, node.pool.root) == []
        assert await node.read("shop_wal.replica") == b"replica"
        assert await node.read("shop_db.old") == b"data\n"
        status = await asyncio.to_thread(os.stat, await node.locate("shop_db.old"))
        assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (70, 71, 0o700)


def test_the_pool_remounts_with_its_data_after_a_power_cut(engine_host) -> None:
    """Its loop device goes, and the pool mounts again with its data."""
    host, _ = engine_host
    code = (
        "import asyncio, pathlib; from dray.daemon.log import get_logger\n"
        "from dray.node.volumes.pool.pool import Pool\n"
        "pool = Pool(pathlib.Path('/var/lib/dray/pool'), None, 256 << 20, get_logger('test'))\n"
        "asyncio.run(pool.create())"
    )
    file = "/var/lib/dray/pool/mount/file"
    host.exec([sys.executable, "-c", code])
    host.exec(["touch", file])
    device = host.exec(["findmnt", "-no", "SOURCE", Path(file).parent]).stdout.strip()
    backing_file = Path("/sys/block", Path(device).name, "loop/backing_file")
    before = backing_file.read_text()
    host.power_off()
    assert not backing_file.exists() or backing_file.read_text() != before
    host.boot()
    host.exec([sys.executable, "-c", code])
    host.exec(["test", "-e", file])


async def test_list_unreadable_names_a_pooled_volume_whose_subvolume_is_missing(
    rig: DockerRig, tmp_path: Path
) -> None:
    """The engine still lists it; a plain volume is never affected."""
    async with open_node(tmp_path, rig) as node:
        await node.create()
        await node.create(WAL, is_replicated=False)
        node.pool.has_tried_opening.set()
        volumes = [await node.runtime.find_volume(name) for name in await node.list_volumes()]
        assert not await node.runtime.list_unreadable(volumes)
        await node.pool.discard(node.pool.get_subvolume("shop_db"))
        assert await node.runtime.list_unreadable(volumes) == {"shop_db"}


async def test_a_container_that_only_refers_to_a_pooled_volume_runs(
    rig: DockerRig, tmp_path: Path
) -> None:
    """Before Docker 26, a single file is bound by its path, and the engine mounts no volume."""
    async with open_node(tmp_path, rig) as node:
        await node.create()
        request = rig.request(
            Program(("sleep", "60"), FakeProgram()), mounts=_refer_to_volume("shop_db", 0)
        )
        # The engine's paths are in another mount namespace, where the node's mount is visible.
        with mock.patch("dray.node.volumes.pool.runtime.is_read_only_mount", return_value=True):
            container_id = await running(node.runtime, request)
        assert (await node.runtime.read_setup(container_id)).is_running
