"""Gives backups a temporary snapshot of a pooled volume, and scratch space outside of it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from dray.node.runtime.interface import Runtime
from dray.node.volumes.pool import btrfs
from dray.node.volumes.pool.blocking import call
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.runtime import PoolRuntime

__all__ = ["find_pool", "locate_disk", "locate_scratch", "open_snapshot"]


async def find_pool(runtime: Runtime, name: str) -> Pool | None:
    """Return the pool that holds a volume; None: it is a plain one, or a bind mount's path."""
    if isinstance(runtime, PoolRuntime) and name[:1] != "/" and await runtime.is_pooled(name):
        return runtime.pool
    return None


async def locate_scratch(runtime: Runtime, name: str, directory: str) -> str:
    """Return the path beside which temporary copies of a volume go; they are not replicated."""
    pool = await find_pool(runtime, name)
    return directory if pool is None else str(pool.root / "scratch/copy")


async def locate_disk(runtime: Runtime, name: str, directory: str) -> str:
    """Return a directory of the file system whose loss takes a volume with it."""
    if (pool := await find_pool(runtime, name)) is None:
        return directory
    return str(pool.directory if pool.is_in_file else pool.root)


@contextlib.asynccontextmanager
async def open_snapshot(pool: Pool, name: str) -> AsyncIterator[str]:
    """Give a directory with a volume's files as they are now."""
    await pool.ensure_space()
    async with pool.stage() as staging:
        path = staging / "backup"
        await call(btrfs.create_snapshot, pool.get_subvolume(name), path, is_read_only=True)
        yield str(path / "data")
