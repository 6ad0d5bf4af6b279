"""Lists the cluster's data on this host without a scheduler, for `dray leave`."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterable, Iterator

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.ingress import PROXY
from dray.daemon.log import get_logger
from dray.data.kinds import classify_driver, writes_named_data
from dray.model import Mount, MountKind
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.commands.cleanup import NodeInstallation
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
)
from dray.node.runtime.interface import Runtime
from dray.node.volumes.inventory.written_files import has_files
from dray.node.volumes.pool.pool import POOL_DIRECTORY, Pool
from dray.node.volumes.pool.runtime import PoolRuntime


async def list_local_data(installation: NodeInstallation) -> list[str]:
    """Return the cluster's volumes and replicas here, and whatever else its tasks write to.

    Raises:
        DrayError: The engine does not respond.
    """
    if not installation.cluster_id:
        return []
    pool = Pool(installation.data_dir / POOL_DIRECTORY, installation.pool, None, get_logger("pool"))
    runtime = PoolRuntime(installation.engine_socket, pool)
    try:
        volumes = await list_data_volumes(runtime, installation.cluster_id)
    finally:
        await runtime.close()
    names = set(volumes.values())
    if await pool.exists():
        with contextlib.suppress(OSError):  # not mounted: that is up to the daemon, which may run
            stored = await asyncio.to_thread(os.listdir, pool.root / "snapshots")
            names.update(f"{name} (a replica)" for name in stored if name not in volumes)
    if assigned := await asyncio.to_thread(DataDirectory(installation.data_dir).read_assignment):
        for task in assigned.tasks.values():
            if task.slot.project != PROXY.project:
                mounts = assigned.get_spec_entry(task).template.container.mounts
                names.update(_list_written_sources(task.slot.project, mounts))
    return sorted(names)


async def list_data_volumes(runtime: Runtime, cluster_id: str) -> dict[str, str]:
    """Return a cluster's volumes as users name them, by Docker's names; not those without files."""
    names = {}
    for volume in await runtime.list_volumes((LABEL_VOLUME_CLUSTER, cluster_id)):
        labels = dict(volume.labels)
        project, key = labels.get(LABEL_VOLUME_PROJECT, ""), labels.get(LABEL_VOLUME_KEY, "")
        is_plain = classify_driver(volume.driver, volume.options).is_managed
        path = await runtime.find_volume_directory(volume.name) if is_plain else ""
        if project == PROXY.project or (path and not await asyncio.to_thread(has_files, path)):
            continue
        if anonymous := parse_anonymous_key(key):
            key = f"{anonymous.service} (an anonymous volume at {anonymous.container_path})"
        names[volume.name] = f"{project}/{key}"
    return names


def _list_written_sources(project: str, mounts: Iterable[Mount]) -> Iterator[str]:
    for mount in mounts:
        if writes_named_data(mount):
            if mount.kind is MountKind.BIND:
                yield mount.source
            elif mount.kind is MountKind.VOLUME:
                yield f"{project}/{mount.source}"
