"""Serialises the changes of each volume, and recovers from those that were interrupted."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable

from dray.errors import DrayError, FailedPrecondition
from dray.node.runtime.interface import Runtime
from dray.node.volumes.pool import records
from dray.node.volumes.pool.blocking import call
from dray.node.volumes.pool.conversion import Conversions
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.records import ChangeKind
from dray.node.volumes.pool.replacement import Replacements


@contextlib.asynccontextmanager
async def lock_volumes(
    pool: Pool, runtime: Runtime, names: Iterable[str]
) -> AsyncIterator[list[str]]:
    """Lock volumes, and finish or undo their interrupted changes, also one that the block leaves.

    Gives the keys under which the finished changes have kept data.

    Raises:
        DrayError: An interrupted change can be neither finished nor undone now.
    """
    names = sorted(set(names))
    async with contextlib.AsyncExitStack() as stack:
        for name in names:
            await stack.enter_async_context(pool.get_volume_lock(name))
        kept_keys = [key for name in names if (key := await _recover(pool, runtime, name))]
        try:
            yield kept_keys
        except (DrayError, asyncio.CancelledError) as error:
            pool.has_unfinished_changes.set()
            if isinstance(error, DrayError):
                for name in names:
                    with contextlib.suppress(DrayError):  # the first failure is the cause
                        await _recover(pool, runtime, name)
            raise


async def _recover(pool: Pool, runtime: Runtime, name: str) -> str:
    if (change := await call(records.read_change, pool, name)) is None:
        return ""
    if not await pool.open():
        raise FailedPrecondition(
            f"volume {name} was being changed in a storage pool that is missing",
            hint="restore the pool's file, or the node's --pool",
        )
    pool.log.info("recovering from an interrupted change", volume=name, change=change.kind.value)
    if change.kind in (ChangeKind.REPLACE, ChangeKind.REMOVE):
        return await Replacements(pool, runtime).recover(change)
    await Conversions(pool, runtime).recover(change)
    return ""
