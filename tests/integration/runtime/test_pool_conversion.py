"""A volume that is copied into the pool while it is used loses no change, also in a power cut."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from dray.errors import FailedPrecondition
from dray.node.volumes.pool import live_copies, records
from dray.node.volumes.pool.live_copies import PoolCopy
from dray.node.volumes.pool.pool import Pool
from tests.contract.runtime.rig import FakeRig
from tests.integration.node.volume_files import describe, fill
from tests.integration.runtime.pool_faults import Crash, Crashes, cut_power
from tests.integration.runtime.pool_node import LOG, MIB, Node, run


class Server:
    """A node whose engine has its volumes on `engine_disk`, and whose pool is on `pool_disk`."""

    def __init__(self, engine_disk: Path, pool_disk: Path) -> None:
        self.engine_disk, self.pool_disk = engine_disk, pool_disk
        self.data = engine_disk / "volumes/shop_db/_data"
        self.rig = FakeRig()
        self.rig.engine.volume_directories["shop_db"] = str(self.data)

    @contextlib.asynccontextmanager
    async def start_daemon(self) -> AsyncIterator[Node]:
        """Give the node. Its engine deletes a plain volume's directory, as Docker does."""
        pool, runtime = Pool(self.pool_disk / "pool", None, 512 * MIB, LOG), self.rig.connect()
        info, remove = runtime.info, runtime.remove_engine_volume

        async def report_root():
            return replace(await info(), data_root=str(self.engine_disk))

        async def remove_with_files(name):
            await asyncio.to_thread(shutil.rmtree, self.data.parent)
            return await remove(name)

        runtime.info, runtime.remove_engine_volume = report_root, remove_with_files
        node = Node(pool, runtime)
        try:
            await pool.create()
            yield node
        finally:
            await node.store.live_copies.close()
            await pool.close()

    async def create_volume(self, node: Node) -> None:
        """Create a plain volume with every kind of file."""
        await node.create(is_replicated=False)
        await asyncio.to_thread(self.data.mkdir, parents=True)
        await asyncio.to_thread(fill, self.data)

    async def describe(self, node: Node):
        """Return the files that a container would get."""
        await node.store.prepare_for_task([], [], ["shop_db"])
        is_pooled = (await node.do("INSPECT")).volumes[0].is_writable
        directory = node.pool.get_data_directory("shop_db") if is_pooled else self.data
        return await asyncio.to_thread(describe, directory)


async def catch_up(node: Node) -> None:
    """Ask for the live copy until it has caught up."""
    while not (progress := (await node.do("COPY_INTO_POOL")).copy_progress).is_caught_up:
        assert progress.done_bytes <= progress.total_bytes
    assert progress.done_bytes == progress.total_bytes > 0


async def test_a_conversion_uses_the_live_copy_and_deletes_the_old_files_later(
    tmp_path, monkeypatch
):
    """Deleting many files takes longer than comparing them."""
    server = Server(tmp_path, tmp_path)
    async with server.start_daemon() as node:
        await server.create_volume(node)
        await catch_up(node)
        await node.do("PREPARE")
        await node.write(b"the last write")
        expected = await server.describe(node)
        monkeypatch.setattr(live_copies, "_WORKER_COMMAND", ("false",))
        await node.do("MOVE_INTO_POOL")
        assert await server.describe(node) == expected
        assert await node.list_directory("staging", "incoming") == []
        assert len(await asyncio.to_thread(os.listdir, tmp_path / "dray-converted")) == 1
        await node.store._conversions.remove_replaced_data()
        assert await asyncio.to_thread(os.listdir, tmp_path / "dray-converted") == []
        assert (await node.do("COPY_INTO_POOL")).copy_progress.is_caught_up


async def test_a_failed_or_abandoned_live_copy_leaves_nothing(tmp_path, monkeypatch):
    """The next request begins a new one."""
    server = Server(tmp_path, tmp_path)
    async with server.start_daemon() as node:
        await server.create_volume(node)
        with monkeypatch.context() as patch:
            patch.setattr(live_copies, "_WORKER_COMMAND", ("sh", "-c", "read line; exit 3"))
            with pytest.raises(FailedPrecondition, match="exit status 3"):
                await catch_up(node)
        assert await node.list_directory("staging") == []
        await catch_up(node)
        await node.store.live_copies.discard_abandoned()
        assert len(await node.list_directory("staging")) == 1
        monkeypatch.setattr(live_copies, "CAUGHT_UP_TTL_S", -1.0)
        await node.store.live_copies.discard_abandoned()
        assert await node.list_directory("staging") == []


@contextlib.asynccontextmanager
async def boot(server: Server) -> AsyncIterator[Node]:
    """Give a node whose disks commit their journals only on request."""
    async with contextlib.AsyncExitStack() as stack:
        for disk in {server.engine_disk, server.pool_disk}:
            await run("mount", "--mkdir", "-o", "loop,commit=600", f"{disk}.img", disk)
            stack.push_async_callback(run, "umount", disk)
        yield await stack.enter_async_context(server.start_daemon())


class PowerCuts(Crashes):
    """Cuts the power after a conversion's n-th step; only what was flushed is left."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(monkeypatch)
        self.disks: set[Path] = set()
        for owner, name in (
            (PoolCopy, "run"),
            (records, "write_owner"),
            (records, "remove_change"),
        ):
            monkeypatch.setattr(owner, name, self._wrap(getattr(owner, name)))

    def crash(self) -> None:
        """Stop the disks first, so that nothing can clean up."""
        for disk in self.disks:
            cut_power(disk)
        raise Crash


@pytest.mark.parametrize("pool_disk", ["engine", "other"])
async def test_a_power_cut_at_any_step_of_a_conversion_loses_no_write(
    tmp_path, monkeypatch, pool_disk
):
    """The volume has every file afterwards, plain or pooled, and the conversion can be repeated."""
    cuts = PowerCuts(monkeypatch)
    for step in itertools.count(1):
        server = Server(tmp_path / "engine", tmp_path / pool_disk)
        cuts.disks = {server.engine_disk, server.pool_disk}
        for disk in cuts.disks:
            await asyncio.to_thread(Path(f"{disk}.img").unlink, missing_ok=True)
            await run("mkfs.ext4", "-q", "-b", 4096, f"{disk}.img", "2G")
        async with boot(server) as node:
            await server.create_volume(node)
            await catch_up(node)
            await node.write(os.urandom(100_000))
            await run("sync", "-f", server.data)
            expected, cuts.steps_left = await server.describe(node), step
            with contextlib.suppress(Crash):
                await node.do("MOVE_INTO_POOL")
                break
        async with boot(server) as node:
            assert await server.describe(node) == expected, step
            assert (await node.do("MOVE_INTO_POOL")).volumes[0].is_writable
            assert await server.describe(node) == expected, step
            assert await node.list_volumes() == ["shop_db"]
    assert step > 10
