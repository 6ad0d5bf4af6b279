"""Deleting files frees space in a full pool, on the volume's node and on its holder."""

from __future__ import annotations

import asyncio
import contextlib
import os
from types import SimpleNamespace

import pytest

from dray.errors import ResourceExhausted
from dray.node.volumes.pool import btrfs, extents, grower
from dray.node.volumes.pool.image import is_allocation_costly
from dray.node.volumes.pool.reclaim import PARENT_GRACE_S, Reclaimer
from dray.node.volumes.pool.snapshots import Snapshots
from tests.integration.runtime.pool_node import MIB, a_volume, list_ids, open_node, run
from tests.lab.wait import until_in_thread


async def fill(node, name="shop_db", left_bytes=0):
    """Take the pool's free space with one file."""
    path = await node.locate(name) / "filler"
    _, free_bytes = await asyncio.to_thread(btrfs.measure_space, node.pool.root)
    await run("fallocate", "-l", free_bytes - max(left_bytes, 8 * MIB), path)
    for _ in range(0 if left_bytes else 2):  # the first failure frees what was merely reserved
        options = ("bs=4k", "oflag=append", "conv=notrunc,fsync")
        await run("dd", "if=/dev/zero", f"of={path}", *options, check=False)


async def delete(node, file):
    """Delete a file of `DB`."""
    await asyncio.to_thread((await node.locate() / file).unlink)


async def wait_for_free(node, size_bytes):
    """Wait until the kernel has freed deleted snapshots."""

    def has_space():
        btrfs.free_deleted(node.pool.root)
        return btrfs.measure_space(node.pool.root)[1] >= size_bytes

    await until_in_thread(has_space)


async def drop(node, passes):
    """Run passes that are one grace period apart; return `DB`'s snapshots after each."""
    clock = SimpleNamespace(now_s=0.0, monotonic_s=lambda: clock.now_s)
    reclaimer, left = Reclaimer(node.pool, clock), []
    for _ in range(passes):
        await reclaimer.drop_next()
        clock.now_s += PARENT_GRACE_S
        left.append(list_ids(await node.do("INSPECT")))
    return left


async def test_a_pool_without_a_free_byte_drops_the_release_and_then_the_parent(tmp_path):
    """Snapshots that hold nothing stay, since their loss would only cost a full copy."""
    async with open_node(tmp_path, size_bytes=256 * MIB) as node:
        await node.create()
        await node.write(bytes(80 * MIB), file="old")
        for snapshot_id in ("parent", "release-1"):
            await node.do("SNAPSHOT", snapshot_id=snapshot_id)
        await fill(node)
        with pytest.raises(OSError, match="No space"):
            await node.write(bytes(65_536))
        assert await drop(node, 2) == [["parent", "release-1"]] * 2
        await delete(node, "old")
        assert await Snapshots(node.pool).measure(["shop_db"]) == {"shop_db": 80 * MIB}
        assert await drop(node, 2) == [["parent"], []]
        await wait_for_free(node, 70 * MIB)
        await node.write(bytes(8 * MIB))
        assert list_ids(await node.do("SNAPSHOT", snapshot_id="next")) == ["next"]


async def test_a_deletion_passes_between_two_pools_below_their_reserves(tmp_path):
    """It needs no full copy. A change that would enlarge the replica is refused."""
    async with (
        open_node(tmp_path / "a", size_bytes=256 * MIB) as source,
        open_node(tmp_path / "b", size_bytes=256 * MIB) as holder,
    ):
        await source.create()
        await source.write(bytes(80 * MIB), file="old")
        await source.do("SNAPSHOT", snapshot_id="s1")
        await holder.receive("s1", await source.send("s1"))
        for node in (source, holder):
            await node.create(a_volume("other"))
            await fill(node, "shop_other", left_bytes=50 * MIB)
        await source.write(bytes(MIB))
        await source.do("SNAPSHOT", snapshot_id="s2")
        with pytest.raises(ResourceExhausted):
            await holder.receive("s2", await source.send("s2", "s1"))
        assert await drop(holder, 2) == [["s1"]] * 2
        await delete(source, "old")
        await source.do("SNAPSHOT", snapshot_id="s3")
        assert list_ids(await holder.receive("s3", await source.send("s3", "s1"))) == ["s1", "s3"]
        for node in (source, holder):
            await node.do("PRUNE", remove_ids=("s1", "s2"))
            await wait_for_free(node, 120 * MIB)


async def test_a_promoted_node_drops_its_origin_but_no_replica_of_a_later_copy(tmp_path):
    """Its own copy is stale by then, so that replica may be all that is left."""
    async with (
        open_node(tmp_path / "a", size_bytes=256 * MIB) as source,
        open_node(tmp_path / "b", size_bytes=256 * MIB) as node,
    ):
        await source.create()
        await source.write(bytes(60 * MIB), file="old")
        await source.do("SNAPSHOT", snapshot_id="origin")
        await node.receive("origin", await source.send("origin"))
        await node.do("CLONE", a_volume(lineage="second"), snapshot_id="origin")
        await source.do("SNAPSHOT", snapshot_id="later")
        await node.receive("later", await source.send("later", "origin"))
        await delete(node, "old")
        await fill(node, left_bytes=20 * MIB)
        assert await drop(node, 3) == [["origin", "later"], ["later"], ["later"]]


async def test_the_pool_takes_half_of_its_disk_and_returns_what_the_disk_needs(tmp_path):
    """It moves the data at its end, and never has a hole in which a write could fail."""
    disk, outer, content = tmp_path / "disk.img", tmp_path / "outer", os.urandom(MIB)
    await run("mkfs.ext4", "-q", "-m", 0, "-b", 4096, disk, "8G")
    await run("mount", "--mkdir", "-o", "loop", disk, outer)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(run, "umount", "--lazy", outer)
        node = await stack.enter_async_context(open_node(outer, size_bytes=None))
        await node.create()
        image, directory = node.pool.directory / "pool.img", await node.locate()
        assert await node.pool.ensure_space() > 3500 * MIB
        assert await asyncio.to_thread(node.pool.find_last_returnable, str(outer)) > 2800 * MIB
        assert await asyncio.to_thread(node.pool.find_last_returnable, str(tmp_path)) == 0
        await run("fallocate", "-l", 3000 * MIB, directory / "early")
        await node.write(content, file="late")
        await node.do("SNAPSHOT", snapshot_id="s1")
        await delete(node, "early")
        await node.do("PRUNE", remove_ids=("s1",))
        await node.do("SNAPSHOT", snapshot_id="s2")
        await wait_for_free(node, 3500 * MIB)
        assert await asyncio.to_thread(grower.start, image, node.pool.root, None)

        def fill_disk():
            btrfs.free_deleted(node.pool.root)
            with (outer / "other").open("ab") as file, contextlib.suppress(OSError):
                os.posix_fallocate(file.fileno(), 0, 8192 * MIB)
            return image.stat().st_size < 2200 * MIB

        await until_in_thread(fill_disk)
        await asyncio.to_thread(grower.stop, image)
        status = await asyncio.to_thread(image.stat)
        assert status.st_blocks * 512 >= status.st_size
        await node.write(content * 32)
        await node.pool.close()
        await run("btrfs", "check", image)
        await node.pool.open()
        assert (await node.read(file="late"), await node.read()) == (content, content * 32)


async def test_a_new_pool_lies_on_the_engines_disk_and_replaces_no_other(tmp_path):
    """The file of a pool whose link was lost may be the only copy of its volumes."""
    engine = tmp_path / "docker"
    await run("mount", "--mkdir", "-t", "tmpfs", "disk", engine)
    try:
        for count in (1, 2):
            async with open_node(tmp_path, size_bytes=256 * MIB) as node:
                await run("rm", "-f", node.pool.directory / "pool.img")
                await node.pool.create(engine_root=str(engine))
                await node.create()
                assert await asyncio.to_thread(node.pool.locate_disk) == engine / "dray-pool"
                assert len(await asyncio.to_thread(os.listdir, engine / "dray-pool")) == count
        assert await asyncio.to_thread(is_allocation_costly, engine)
        await asyncio.to_thread(node.pool.remove_linked_file)
        assert len(await asyncio.to_thread(os.listdir, engine / "dray-pool")) == 1
    finally:
        await run("umount", "--lazy", engine)


async def test_a_half_removed_snapshot_does_not_count_and_is_swept(tmp_path):
    """The daemon was killed after it had removed the record."""
    async with open_node(tmp_path) as node:
        await node.create()
        for snapshot_id in ("s1", "s2"):
            await node.do("SNAPSHOT", snapshot_id=snapshot_id)
        directory = node.pool.root / "snapshots/shop_db"
        await asyncio.to_thread((directory / "s1/record.json").unlink)
        assert list_ids(await node.do("INSPECT")) == ["s2"]
        loop = asyncio.create_task(node.pool.run())
        await until_in_thread(lambda: os.listdir(directory) == ["s2"])
        loop.cancel()
        await asyncio.wait([loop])


async def test_a_sample_estimates_many_small_files(tmp_path, monkeypatch):
    """Their metadata takes several searches, and those of a few bytes have no extent."""

    def write_files(directory):
        for number in range(6_000):
            (directory / str(number)).write_bytes(bytes(8_192 if number % 2 else 1_000))

    monkeypatch.setattr(extents, "SAMPLES_MAX", 20_000)
    async with open_node(tmp_path) as node:
        await node.create()
        await asyncio.to_thread(write_files, await node.locate())
        await node.do("SNAPSHOT", snapshot_id="s1")
        group, root = [Snapshots(node.pool).get_subvolume("shop_db", "s1")], node.pool.root
        (size_bytes,) = await asyncio.to_thread(extents.measure_held, root, [group], [])
        assert size_bytes == pytest.approx(3_000 * (8_192 + 1_500), rel=0.15)
        writable = [node.pool.get_subvolume("shop_db")]
        assert await asyncio.to_thread(extents.measure_held, root, [group], writable) == [0]
