"""A flush in a pool reaches the disk that holds the pool's file."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

from tests.integration.runtime.pool_faults import cut_power
from tests.integration.runtime.pool_node import MIB, Node, open_node

PAGE_BYTES = 8192


async def run(*command: object) -> None:
    """Run a program that must succeed."""
    await asyncio.to_thread(subprocess.run, list(map(str, command)), check=True)


@contextlib.asynccontextmanager
async def boot(disk: Path, mount_point: Path) -> AsyncIterator[Node]:
    """Give a node whose pool is on a disk that commits its journal only on request."""
    await run("mount", "--mkdir", "-o", "loop,commit=600", disk, mount_point)
    try:
        async with open_node(mount_point) as node:
            await node.pool.create()
            yield node
    finally:
        await run("umount", mount_point)


def overwrite(wal: Path, content: bytes) -> None:
    """Overwrite a log page by page, and flush each, as a database does."""
    with wal.open("r+b", buffering=0) as file:
        for start in range(0, len(content), PAGE_BYTES):
            file.write(content[start : start + PAGE_BYTES])
            os.fdatasync(file.fileno())


async def test_flushed_writes_survive_a_power_cut_of_the_outer_disk(tmp_path: Path) -> None:
    """Without a flush of the pool's file, ext4 forgets that its new blocks were written."""
    disk, outer, content = tmp_path / "disk.img", tmp_path / "outer", os.urandom(20 * PAGE_BYTES)
    await run("mkfs.ext4", "-q", "-b", 4096, disk, "1G")
    async with boot(disk, outer) as node:
        await node.create()
        await node.write(bytes(MIB), file="wal")
        await node.do("SNAPSHOT", snapshot_id="s1")
        wal = await node.locate() / "wal"
        await asyncio.to_thread(overwrite, wal, content)
        await asyncio.to_thread(cut_power, outer)
    async with boot(disk, outer):
        assert await asyncio.to_thread(wal.read_bytes) == content.ljust(MIB, b"\0")
