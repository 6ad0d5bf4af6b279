"""Empties and unmounts the pool of a node that leaves its cluster, whose data directory goes."""

from __future__ import annotations

import os
from typing import Final

from dray.errors import DrayError, FailedPrecondition
from dray.names import ClusterId
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
)
from dray.node.volumes.pool import records
from dray.node.volumes.pool.blocking import call
from dray.node.volumes.pool.changes import lock_volumes
from dray.node.volumes.pool.conversion import Conversions
from dray.node.volumes.pool.engine_volumes import EngineVolumes
from dray.node.volumes.pool.replacement import ORPHAN_SUFFIX, Replacements
from dray.node.volumes.pool.runtime import PoolRuntime
from dray.node.volumes.pool.snapshots import Snapshots

__all__ = ["finish_changes", "release_pool"]

REPLICA_SUFFIX: Final = "replica"


async def finish_changes(runtime: PoolRuntime) -> None:
    """Finish or undo what the daemon was doing to volumes when it stopped."""
    async with lock_volumes(runtime.pool, runtime, await call(records.list_changes, runtime.pool)):
        pass


async def release_pool(runtime: PoolRuntime, cluster_id: ClusterId, *, keep_replicas: bool) -> None:
    """Leave all data of the pool in Docker volumes that do not depend on the data directory.

    The newest replica of another node's volume becomes NAME.replica: it may be the last copy.
    Volumes in a directory that was given as the pool stay there.

    Raises:
        FailedPrecondition: A volume cannot be moved out of the pool. It may be repeated.
    """
    pool = runtime.pool
    if not await pool.open():
        return
    engine, snapshots = EngineVolumes(pool, runtime), Snapshots(pool)
    replacements, labels = Replacements(pool, runtime), {LABEL_VOLUME_CLUSTER: str(cluster_id)}
    pooled = await engine.list_pooled()
    for name in await snapshots.list_names():
        stored = await snapshots.read_records(name)
        if keep_replicas and stored and name not in pooled:
            newest = max(stored, key=lambda snapshot_id: stored[snapshot_id].unix_s)
            ending = await replacements.find_free_ending(name, REPLICA_SUFFIX)
            owner = {
                LABEL_VOLUME_PROJECT: stored[newest].project,
                LABEL_VOLUME_KEY: stored[newest].key + ending,
            }
            snapshot = snapshots.get_subvolume(name, newest)
            await replacements.create(name + ending, labels | owner, snapshot=snapshot)
        await snapshots.remove_all(name)
    subvolumes = await call(os.listdir, pool.root / "volumes")
    for name in set(subvolumes) - set(await engine.list_pooled()):
        await replacements.retire(name, labels, ORPHAN_SUFFIX)
    if not pool.is_in_file:
        return
    for volume in (await engine.list_pooled()).values():
        try:
            async with lock_volumes(pool, runtime, [volume.name]):
                await Conversions(pool, runtime).move_out(volume)
        except DrayError as error:
            raise FailedPrecondition(
                f"volume {volume.name} cannot be moved out of {pool.directory}, which would be "
                f"removed: {error}",
                hint="fix that and run the command again, or add --volumes to remove the data",
            ) from error
    await pool.close()
