"""Removes the node daemon's containers, network and runtime files from a host, for `dray leave`.

The daemon has stopped by then. The caller removes the data directory last, so that a failed
clean-up can be retried.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.errors import DrayError, FailedPrecondition
from dray.model import TaskSpecEntry
from dray.names import ClusterId
from dray.node.agent.core.container_request import make_placeholder_attempt
from dray.node.agent.core.task import TaskState
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.shutdown import stop_without_agent
from dray.node.dns.handover import kill_previous_server
from dray.node.features.floating.feature import remove_floating_addresses
from dray.node.features.guests.feature import release_guests
from dray.node.features.volumes.backups.health_check import remove_leftover_containers
from dray.node.fence import stop_fence
from dray.node.network.docker_network import DockerNetworkClient
from dray.node.network.ipv6.node_ipv6 import remove_ipv6
from dray.node.network.linux import removal
from dray.node.network.linux.firewall import restore_half_closed_timeout
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
    is_adopted,
)
from dray.node.runtime.interface import Runtime
from dray.node.settings import NodeSettings
from dray.node.system.files import lock_directory
from dray.node.volumes.journals.keeper import JOURNALS_DIRECTORY, JournalKeeper
from dray.node.volumes.pool import records
from dray.node.volumes.pool.blocking import call
from dray.node.volumes.pool.changes import lock_volumes
from dray.node.volumes.pool.conversion import Conversions
from dray.node.volumes.pool.engine_volumes import EngineVolumes
from dray.node.volumes.pool.pool import POOL_DIRECTORY, Pool
from dray.node.volumes.pool.replacement import ORPHAN_SUFFIX, Replacements
from dray.node.volumes.pool.runtime import PoolRuntime
from dray.node.volumes.pool.snapshots import Snapshots
from dray.tls import TlsFiles
from dray.utils import strict_path

# Placeholders for required settings, in case the settings were already removed.
PLACEHOLDER_SETTINGS: Final = {
    "DRAY_NODE_SCHEDULER": "127.0.0.1:7400",
    "DRAY_NODE_NAME": "unnamed",
    "DRAY_NODE_ADVERTISE": "127.0.0.1",
}

REPLICA_SUFFIX: Final = "replica"


@dataclass(frozen=True, slots=True)
class NodeInstallation:
    """This host's cluster membership, as recorded in the daemon's files.

    Attributes:
        node_id: Empty: the daemon never joined a cluster.
        cluster_id: Its cluster; empty: none.
        tls: How the daemon authenticates to them; None: it has no certificate.
        is_insecure: Whether the daemon talks to them without TLS.
        run_dir: Its run directory, on tmpfs.
        engine_socket: Socket of the Docker Engine.
        pool: The directory that it was given for replicated volumes, if any.
    """

    node_id: str
    name: str
    cluster_id: str
    schedulers: tuple[HostPort, ...]
    tls: TlsFiles | None
    is_insecure: bool
    data_dir: Path
    run_dir: Path
    engine_socket: Path
    pool: Path | None = None


@dataclass(frozen=True, slots=True)
class CleanupResult:
    """The result of a clean-up.

    Attributes:
        containers_removed: How many were removed.
        volumes_kept: Names of the cluster's volumes that are still there.
        volumes_removed: How many are not.
        volumes_adopted: Those of the kept ones that dray has not created.
        server_files: The volumes that began as a file of this host, each with that file's path.
    """

    containers_removed: int = 0
    volumes_kept: tuple[str, ...] = ()
    volumes_removed: int = 0
    volumes_adopted: tuple[str, ...] = ()
    server_files: tuple[tuple[str, str], ...] = ()


def read_installation(variables: Mapping[str, str], file: Path) -> NodeInstallation:
    """Read the daemon's settings and files; blocks.

    Args:
        variables: Those of the daemon's unit.
        file: Its TOML file, which may be missing.

    Raises:
        DrayError: A setting is wrong, or a file cannot be read.
    """
    has_settings = bool(variables) or strict_path.isfile(file)
    settings = NodeSettings.load(
        [], variables if has_settings else PLACEHOLDER_SETTINGS, default_file=file
    )
    config = DataDirectory(settings.data_dir).read_config()
    return NodeInstallation(
        node_id="" if config is None else config.record.node_id,
        name=settings.name if config is None else config.record.name,
        cluster_id="" if config is None else config.record.cluster_id,
        schedulers=tuple(
            dict.fromkeys((*settings.scheduler, *(config.schedulers if config else ())))
        ),
        tls=settings.tls_files,
        is_insecure=settings.insecure,
        data_dir=settings.data_dir,
        run_dir=settings.run_dir,
        engine_socket=settings.engine_socket,
        pool=settings.pool,
    )


async def clean_up(
    installation: NodeInstallation, *, remove_volumes: bool = False
) -> CleanupResult:
    """Stop and remove the cluster's containers, then the network, then the run directory.

    Images stay, and volumes unless they are to go. It may be repeated.

    Raises:
        FailedPrecondition: A daemon runs, or a container that is not the cluster's is in the way.
        DrayError: Docker or a tool on the host failed.
    """
    lock = await asyncio.to_thread(_lock_data_directory, installation.data_dir)
    pool = Pool(installation.data_dir / POOL_DIRECTORY, installation.pool, None, get_logger("pool"))
    runtime = PoolRuntime(installation.engine_socket, pool)
    networks = DockerNetworkClient(installation.engine_socket)
    try:
        remains = CleanupResult()
        if installation.cluster_id:
            cluster_id = ClusterId(installation.cluster_id)
            await asyncio.to_thread(remove_floating_addresses, installation.run_dir, cluster_id)
            count = await stop_and_remove_containers(
                runtime, cluster_id, DataDirectory(installation.data_dir)
            )
            remains = await _clean_up_volumes(runtime, cluster_id, count, remove=remove_volumes)
        elif await pool.exists() and pool.is_in_file:
            raise FailedPrecondition(
                f"{pool.directory} may hold volumes of a cluster that this host has no record of",
                hint="unmount it, move it elsewhere, and run the command again",
            )
        await networks.remove_guest_networks()
        await asyncio.to_thread(release_guests, installation.run_dir)
        await networks.remove()
        await asyncio.to_thread(stop_fence, installation.run_dir)
        await asyncio.to_thread(kill_previous_server, installation.run_dir / "names")
        await asyncio.to_thread(remove_ipv6, installation.run_dir)
        await asyncio.to_thread(removal.remove_host_network_config)
        await asyncio.to_thread(restore_half_closed_timeout, installation.run_dir)
        await asyncio.to_thread(shutil.rmtree, installation.run_dir, ignore_errors=True)
    finally:
        await networks.close()
        await runtime.close()
        if lock >= 0:
            os.close(lock)
    return remains


def _lock_data_directory(directory: Path) -> int:
    """Return the lock descriptor that keeps a daemon from starting; -1 without a directory."""
    if not strict_path.isdir(directory):
        return -1
    try:
        return lock_directory(directory)
    except FailedPrecondition as error:
        raise FailedPrecondition(
            f"a node daemon is still running on this host: {error.message}",
            hint="stop it, then run the command again",
        ) from error


async def stop_and_remove_containers(
    runtime: Runtime, cluster_id: ClusterId, disk: DataDirectory
) -> int:
    """Stop all containers of a cluster as its daemon would, remove them, and return the number.

    Raises:
        DrayError: The engine does not respond, or a process does not exit.
    """
    assigned = await asyncio.to_thread(disk.read_assignment)

    def entry_of(state: TaskState) -> TaskSpecEntry:
        task = None if assigned is None else assigned.tasks.get(state.task_id)
        if assigned is None or task is None:
            return make_placeholder_attempt(cluster_id, "", state.task_id, state.slot, 1).spec_entry
        return assigned.get_spec_entry(task)

    await remove_leftover_containers(runtime, cluster_id)
    containers = await runtime.list_containers(cluster_id)
    try:
        await stop_without_agent(runtime, SystemClock(), containers, entry_of)
    except* DrayError as group:
        raise group.exceptions[0] from None
    journals = JournalKeeper(runtime, disk.path / JOURNALS_DIRECTORY, get_logger("journals"))
    await asyncio.to_thread(journals.load)
    for container in containers:
        await journals.recover(container.container_id)
        await runtime.remove(container.container_id)
    await runtime.release_kept_volumes(cluster_id)
    return len(containers)


async def _clean_up_volumes(
    runtime: PoolRuntime, cluster_id: ClusterId, containers: int, *, remove: bool
) -> CleanupResult:
    """Remove the cluster's volumes, or keep them outside of the data directory.

    Raises:
        FailedPrecondition: One is in use, or cannot be moved out of the pool.
    """
    await finish_changes(runtime)
    label = (LABEL_VOLUME_CLUSTER, cluster_id)
    listed = await runtime.list_volumes(label) if remove else ()
    removed = [volume for volume in listed if not is_adopted(volume)]
    for volume in removed:
        refused = await runtime.remove_volume(volume.name)
        if refused is not None:
            raise FailedPrecondition(f"volume {volume.name} was not removed: {refused.message}")
    paths = await runtime.host_paths.list_records()
    files = tuple((record.volume, record.real_path) for record in paths if record.is_file)
    await release_pool(runtime, cluster_id, keep_replicas=not remove)
    kept = await runtime.list_volumes(label)
    adopted = tuple(volume.name for volume in kept if is_adopted(volume))
    names = tuple(volume.name for volume in kept)
    return CleanupResult(containers, names, len(removed), adopted, files)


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
    await runtime.return_host_paths()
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
    await call(pool.remove_linked_file)
