"""Snapshots travel between real btrfs pools, and copies take over without losing data."""

from __future__ import annotations

import asyncio
import contextlib
import os
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dray.errors import (
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    ResourceExhausted,
    Unavailable,
)
from dray.node.runtime.core.volumes import build_volume_request
from dray.node.runtime.interface import VolumeRequest
from dray.node.volumes.capture.mounts import is_within, read_mounts
from dray.node.volumes.pool import blocking, grower
from dray.node.volumes.pool.conversion import Conversions
from dray.node.volumes.pool.engine_volumes import LABEL_POOL
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.snapshots import SnapshotRecord
from tests.integration.runtime.pool_node import (
    DB,
    LOG,
    MIB,
    Node,
    a_volume,
    find_device,
    list_ids,
    open_node,
    run,
)
from tests.lab.wait import until_in_thread
from tests.support.builders import CLUSTER_ID

SECOND = a_volume(lineage="second")


@pytest.mark.parametrize("flush", ["fsync", "fdatasync", None])
async def test_demotion_after_a_power_cut_keeps_fsynced_writes(
    tmp_path: Path, flush: str | None
) -> None:
    """They are only in the file system's log, whose replay does not mark the volume as changed."""
    async with open_node(tmp_path) as node:
        await node.create()
        await node.write(b"x" * MIB, file="wal")
        wal = await node.locate() / "wal"
        for _ in range(2):  # or the flush below commits a whole transaction, and leaves no log
            await run("dd", "if=/dev/urandom", f"of={wal}", "count=1", "conv=notrunc,fsync")
        await node.do("SNAPSHOT", snapshot_id="s1")
        await node.do("SNAPSHOT", snapshot_id="s2")
        await run("sync", "-f", node.pool.root)
        if flush:
            await run("dd", "if=/dev/zero", f"of={wal}", "count=1", f"conv=notrunc,{flush}")
        image = node.pool.directory / "pool.img"
        await run("cp", "--sparse=always", image, tmp_path / "cut.img")
        await node.pool.close()
        await run("mv", tmp_path / "cut.img", image)
        report = await node.do("DEMOTE", snapshot_id="s1", suffix="lost")
        assert report.kept_volumes == (("db.lost",) if flush else ())
        if flush:
            assert (await node.read("shop_db.lost", "wal")).startswith(bytes(512) + b"x")


async def test_failover_and_failback_stay_incremental(tmp_path: Path) -> None:
    """Streams stay incremental in every direction, and only diverged data is kept."""
    async with (
        open_node(tmp_path / "a") as a,
        open_node(tmp_path / "b") as b,
        open_node(tmp_path / "c") as c,
    ):
        large = os.urandom(MIB)
        await a.create()
        await a.write(large, file="large")
        await run("cp", "--reflink=always", await a.locate() / "large", await a.locate() / "twin")
        for _ in range(2):
            assert list_ids(await a.do("SNAPSHOT", snapshot_id="s1")) == ["s1"]
        for replica in (b, b, c):
            (volume,) = (await replica.receive("s1", await a.send("s1"))).volumes
            assert (volume.is_writable, volume.snapshots[0].lineage) == (False, "first")
        await a.write(b"diverged")

        assert (await b.do("CLONE", SECOND, snapshot_id="s1")).volumes[0].is_writable
        await b.write(b"new")
        await run("cp", "--reflink=always", await b.locate() / "large", await b.locate() / "third")
        assert (await b.do("CLONE", SECOND, snapshot_id="s1")).kept_volumes == ()
        await b.do("SNAPSHOT", SECOND, snapshot_id="s2")
        assert len(stream := await b.send("s2", "s1")) < MIB // 10
        for replica in (a, c):
            assert list_ids(await replica.receive("s2", stream)) == ["s1", "s2"]

        report = await a.do("DEMOTE", snapshot_id="s1", suffix="lost")
        assert (report.kept_volumes, list_ids(report)) == (("db.lost",), ["s1", "s2"])
        assert await a.read("shop_db.lost") == b"diverged"
        for _ in range(2):
            assert (await b.do("DEMOTE", snapshot_id="s2", suffix="lost")).kept_volumes == ()
        assert await b.list_volumes() == await b.list_directory("volumes") == []

        for lineage, kept in (("third", ()), ("fourth", ()), ("fifth", ("db.lost-2",))):
            report = await a.do("CLONE", a_volume(lineage=lineage), snapshot_id="s2", suffix="lost")
            assert report.kept_volumes == kept
            assert (await a.read(), await a.read(file="third")) == (b"new", large)
            if lineage == "fourth":
                await a.write(b"NEW")
        await a.do("CLONE", a_volume("fork"), snapshot_id="s2", source="shop_db")
        assert await a.read("shop_fork") == b"new"
        with pytest.raises(NotFound):
            await c.do("CLONE", SECOND, a_volume("other"), snapshot_id="s2")
        assert list_ids(await c.do("PRUNE", remove_ids=("s1", "s2", "unknown"))) == []
        assert await c.list_directory("volumes", "snapshots", "staging") == []


async def test_a_revert_keeps_the_replaced_data_even_if_it_equals_a_later_snapshot(
    tmp_path: Path,
) -> None:
    """The next rounds remove that snapshot."""
    async with open_node(tmp_path) as node:
        await node.create()
        await node.do("SNAPSHOT", snapshot_id="release-1")
        await node.write(b"later")
        await node.do("SNAPSHOT", snapshot_id="round")
        report = await node.do("CLONE", SECOND, snapshot_id="release-1", always_keeps=True)
        assert report.kept_volumes == ("db.kept",)
        assert await node.read("shop_db.kept") == b"later"


async def test_a_manually_removed_docker_volume_is_recreated_over_its_data(
    tmp_path: Path, monkeypatch
) -> None:
    """It is created again over its data; one that a user has created instead is never used."""
    monkeypatch.setattr(Conversions, "check_space_in_engine", AsyncMock())  # the engine is a fake
    request = build_volume_request(DB.spec, DB.project, CLUSTER_ID)
    async with open_node(tmp_path / "a") as node:
        await node.create()
        await node.write(b"orders")
        await node.do("SNAPSHOT", snapshot_id="s1")
        start_task = partial(node.store.prepare_for_task, [], [request], [request.name])
        for repair in (start_task, partial(node.do, "PREPARE")):
            await node.runtime.remove_engine_volume(request.name)
            await node.runtime.ensure_volume(VolumeRequest(request.name))
            with pytest.raises(FailedPrecondition, match="hides the data in the pool"):
                await repair()
            with pytest.raises(FailedPrecondition, match="does not belong to project shop"):
                await node.receive("s1", await node.send("s1"))
            await node.runtime.remove_engine_volume(request.name)
            await repair()
            assert (await node.do("INSPECT")).volumes[0].is_writable
            assert await node.read() == b"orders"


async def test_truncated_streams_are_discarded_and_stalled_ones_block_nothing(
    tmp_path: Path,
) -> None:
    """Only a whole stream counts, and a stalled one holds up nothing but its own removal."""
    async with open_node(tmp_path / "a") as a, open_node(tmp_path / "b") as b:
        await a.create()
        await a.write(os.urandom(2 * MIB))
        await a.do("SNAPSHOT", snapshot_id="s1")
        stream = await a.send("s1")
        with pytest.raises(Unavailable):
            await b.receive("s1", stream, Unavailable("cut"))
        for length in (0, MIB, len(stream) - 10):  # the last command has 10 bytes
            with pytest.raises(FailedPrecondition):
                await b.receive("s1", stream[:length])
        assert await b.list_directory("snapshots", "staging") == []

        has_started = asyncio.Event()

        async def stall(_: bytes) -> None:
            has_started.set()
            await asyncio.Future()

        sending = asyncio.create_task(a.do("SEND", snapshot_id="s1", write=stall))
        await has_started.wait()
        await a.do("SNAPSHOT", snapshot_id="s2")
        await a.do("CLONE", SECOND, snapshot_id="s1")
        assert list_ids(await a.do("PRUNE", remove_ids=("s1", "s2"))) == ["s1"]
        sending.cancel()
        await asyncio.wait([sending])
        assert list_ids(await a.do("PRUNE", remove_ids=("s1",))) == []


async def test_a_full_pool_reserves_space_for_containers_and_later_grows(tmp_path: Path) -> None:
    """It leaves the last space to containers, survives `fstrim`, and grows once it may."""
    async with open_node(tmp_path, size_bytes=256 * MIB) as node:
        await node.create()
        await node.do("SNAPSHOT", snapshot_id="s1")
        image = node.pool.directory / "pool.img"
        await run("fstrim", node.pool.root, check=False)
        assert (await asyncio.to_thread(image.stat)).st_blocks * 512 >= 256 * MIB
        free_bytes = await node.pool.ensure_space()
        assert not node.pool.space_warning
        await run("fallocate", "-l", free_bytes - 100 * MIB, await node.locate() / "early")
        await node.pool.ensure_space()
        assert (await node.do("SNAPSHOT", snapshot_id="s1")).pool_warning, "before anything fails"
        await run("fallocate", "-l", 60 * MIB, await node.locate() / "filler")
        with pytest.raises(ResourceExhausted):
            await node.do("SNAPSHOT", snapshot_id="release-1")
        await node.write(bytes(MIB))

        restarted = Node(Pool(node.pool.directory, None, 512 * MIB, LOG), node.runtime)
        assert len(list_ids(await restarted.do("SNAPSHOT", snapshot_id="release-1"))) == 2
        assert (await asyncio.to_thread(image.stat)).st_blocks * 512 >= 512 * MIB


async def test_the_pool_grows_without_the_daemon(tmp_path: Path) -> None:
    """A fast writer takes more than the headroom after the daemon's loop has ended."""
    async with open_node(tmp_path, size_bytes=1792 * MIB) as node:
        await node.create()
        image = node.pool.directory / "pool.img"
        loop = asyncio.create_task(node.pool.run())
        while not await asyncio.to_thread(grower.is_running, image):
            await asyncio.sleep(0.01)
        loop.cancel()
        await asyncio.wait({loop})
        assert (await asyncio.to_thread(image.stat)).st_size < 1280 * MIB
        target = await node.locate() / "big"
        await run("dd", "if=/dev/zero", f"of={target}", "bs=4M", "count=320", "oflag=direct")
        status = await asyncio.to_thread(image.stat)
        assert status.st_blocks * 512 >= status.st_size > 1280 * MIB, "it has no holes"
    assert not await asyncio.to_thread(grower.is_running, image)


async def test_the_pool_is_frozen_before_every_mount_of_its_disk(tmp_path: Path) -> None:
    """A guest agent starts with the newest mount. The extra one does not outlive its process."""

    def is_pool_last() -> bool:
        mounts = [mount for mount in read_mounts() if is_within(mount.path, str(tmp_path))]
        return mounts[-1].device == mounts[0].device

    async with contextlib.AsyncExitStack() as stack:
        node = await stack.enter_async_context(open_node(tmp_path))
        await node.create()
        image = node.pool.directory / "pool.img"
        assert await asyncio.to_thread(grower.start, image, node.pool.root, 512 * MIB)
        for name in ("first", "second"):
            await run("mount", "--mkdir", "--bind", tmp_path / name, tmp_path / name)
            stack.push_async_callback(run, "umount", tmp_path / name)
            await until_in_thread(is_pool_last)
        await asyncio.to_thread(grower.stop, image)
        assert not await asyncio.to_thread(os.path.ismount, node.pool.directory / "frozen-first")


async def test_uncommitted_btrfs_writes_reduce_the_reported_free_space(tmp_path: Path) -> None:
    """Otherwise a fast writer fills the pool before it grows: a commit comes only every 30 s."""
    async with open_node(tmp_path, size_bytes=512 * MIB) as node:
        await node.create()
        before_bytes, directory = await node.pool.ensure_space(), await node.locate()
        for name, flags in (("cached", ()), ("on-disk", ("oflag=direct",))):
            await run("dd", "if=/dev/zero", f"of={directory / name}", "bs=4M", "count=16", *flags)
        assert before_bytes - await node.pool.ensure_space() >= 120 * MIB


async def test_a_pool_is_attached_to_only_one_loop_device(tmp_path: Path) -> None:
    """A pool that is still mounted elsewhere is not attached again; leftovers go at the start."""
    async with open_node(tmp_path) as node:
        await node.create()
        await run("btrfs", "subvolume", "create", node.pool.root / "staging/left")
        device = await asyncio.to_thread(find_device, node.pool)
        await run("mount", "--mkdir", device, tmp_path / "other")
        try:
            await node.pool.close()
            pool = Pool(node.pool.directory, None, 512 * MIB, LOG)
            loop = asyncio.create_task(pool.run())
            await pool.open()
            while await node.list_directory("staging"):
                await asyncio.sleep(0.01)
            loop.cancel()
            await asyncio.wait([loop])
            assert await asyncio.to_thread(find_device, pool) == device
            given = Node(Pool(tmp_path / "none", pool.root / "owners", None, LOG), node.runtime)
            await given.create(a_volume("given"))
            assert list_ids(await given.do("SNAPSHOT", a_volume("given"), snapshot_id="g")) == ["g"]
        finally:
            await run("umount", tmp_path / "other")
    assert await run("losetup", "--associated", tmp_path / "pool/pool.img") == ""


async def test_without_btrfs_tools_volumes_stay_plain_and_no_pool_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its volumes stay plain, and commands create nothing."""
    monkeypatch.setattr(blocking.shutil, "which", lambda *_, **__: None)
    async with open_node(tmp_path) as node:
        await node.create()
        assert LABEL_POOL not in dict((await node.runtime.find_volume("shop_db")).labels)
        for action in ("INSPECT", "PRUNE", "DEMOTE"):
            assert not (await node.do(action)).volumes[0].is_writable
        with pytest.raises(FailedPrecondition, match="apt install btrfs-progs"):
            await node.receive("s1", b"")
        with pytest.raises(FailedPrecondition):
            await node.do("SNAPSHOT", snapshot_id="s1")
        for volume, snapshot_id in ((a_volume("../x"), "s1"), (DB, "../s1"), (DB, "")):
            with pytest.raises(InvalidRequest):
                await node.do("CLONE", volume, snapshot_id=snapshot_id)
        with pytest.raises(FailedPrecondition, match="not a directory on btrfs"):
            await Pool(tmp_path / "pool", Path("/proc"), None, LOG).open()
        assert await asyncio.to_thread(os.listdir, tmp_path) == []


def test_snapshot_age_survives_clock_jumps() -> None:
    """Within a boot the wall clock is ignored; after a reboot the age is at least the uptime."""
    record = SnapshotRecord("shop", "db", "first", "boot-1", 100.0, 5_000.0)
    assert record.compute_age_s("boot-1", 130.0, 0.0) == 30.0
    assert record.compute_age_s("boot-2", 20.0, 5_600.0) == 600.0
    assert record.compute_age_s("boot-2", 20.0, 0.0) == 20.0
