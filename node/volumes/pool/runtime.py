"""Extends the Docker adapter, so that pooled volumes are read, measured and removed like others."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import AsyncIterator, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.directories import is_directory_key
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, NotFound, Unavailable
from dray.node.runtime.core.volumes import build_in_place_request, find_in_place_directory
from dray.node.runtime.docker.adapter import DockerRuntime
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.moved_volumes import LABEL_MOVED, is_marker
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.storage import open_volume
from dray.node.runtime.interface import (
    HIDDEN_VOLUME_PREFIX,
    RefusalKind,
    Refused,
    Runtime,
    StartResult,
    Volume,
    VolumeRequest,
)
from dray.node.volumes.pool.blocking import call, measure_directory, run_to_end
from dray.node.volumes.pool.changes import lock_volumes
from dray.node.volumes.pool.engine_paths import (
    EnginePaths,
    is_engine_path,
    is_read_only_mount,
    renew_mounts,
)
from dray.node.volumes.pool.engine_volumes import LABEL_POOL, EngineVolumes
from dray.node.volumes.pool.host_paths import HostPaths
from dray.node.volumes.pool.host_records import DIRECTORIES_DIRECTORY
from dray.node.volumes.pool.moved_volumes import MovedVolumes
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.records import list_changes
from dray.node.volumes.pool.replacement import Replacements
from dray.node.volumes.pool.snapshots import Snapshots
from dray.views import HostPathReport, StorageAnswer

READABILITY_TIMEOUT_S: Final = 3.0
SIZES_TIMEOUT_S: Final = 10.0  # for all pooled and in-place volumes; the rest have no size then


class PoolRuntime(DockerRuntime):
    """The Docker Engine of a node that may have a pool.

    Attributes:
        pool: The node's pool.
        host_paths: The server's directories and files that became volumes.
        moved_volumes: The markers of volumes that have moved away. Other methods do not see them.
    """

    def __init__(self, socket_path: Path, pool: Pool, **options: Any) -> None:
        """Take the options of `DockerRuntime`."""
        super().__init__(socket_path, **options)
        self.pool = pool
        root = pool.directory.with_name(DIRECTORIES_DIRECTORY)
        self.host_paths = HostPaths(
            self, root, pool.log, lambda: list_changes(pool), pool.measure_returnable
        )
        self.moved_volumes = MovedVolumes(self._client, root.parent, pool.log)
        self._engine_volumes = EngineVolumes(pool, self)
        self._engine_paths = EnginePaths(pool, self._mount_briefly)
        self._has_connected = asyncio.Event()
        self._readability_lock = threading.Lock()  # a disk that hangs takes only one thread

    async def start(
        self, container_id: str, *, last_started_unix_s: float = 0.0
    ) -> StartResult | Refused:
        """Start a container; its end will unmount neither the host's disks nor its volumes."""
        paths = await self._list_pooled_paths(container_id)
        for name, path in paths.items():
            await self._show(name, path)
        result = await super().start(container_id, last_started_unix_s=last_started_unix_s)
        await self.host_paths.protect_disks()
        for name, path in paths.items():
            # After a restart of the engine, another container has prevented its own mount.
            if await call(is_read_only_mount, path) and await self._is_alive(container_id):
                await self.stop(container_id, signal="SIGKILL", grace_s=0.0)
                text = f"another container keeps volume {name} read-only until it ends"
                return Refused(RefusalKind.OTHER, text, retryable=True)
        return result

    async def keep_showing_volumes(self) -> None:
        """Restore the mounts at the engine's paths whenever it starts, until cancelled."""
        while True:
            await self._has_connected.wait()
            self._has_connected.clear()
            with log_failure(self.pool.log, "moved volumes not marked", DrayError):
                await self.moved_volumes.renew_all()
            with log_failure(self.pool.log, "volumes not shown at Docker's paths", DrayError):
                if await self.pool.open():
                    await self._show_all()

    async def _show_all(self) -> None:
        data_root = (await self.info()).data_root
        for name in await self._engine_volumes.list_pooled():
            async with self.pool.get_volume_lock(name):
                if await self.is_pooled(name):
                    await self._show(name, f"{data_root}/volumes/{name}/_data")

    @contextlib.asynccontextmanager
    async def _open_events(self) -> AsyncIterator[EngineStream]:
        async with super()._open_events() as stream:
            self._has_connected.set()
            yield stream

    async def _inspect_volume(self, name: str) -> EngineJson | None:
        details = await super()._inspect_volume(name)
        return None if details is None or is_marker(details) else details

    async def _create_volume(self, request: VolumeRequest) -> Volume | Refused:
        volume = await super()._create_volume(request)  # the engine returns an existing one
        if isinstance(volume, Refused) or LABEL_MOVED not in dict(volume.labels):
            return volume
        try:
            await self.moved_volumes.remove(request.name)
        except FailedPrecondition as error:
            return Refused(RefusalKind.OTHER, str(error), retryable=True)
        return await super()._create_volume(request)

    async def _list_pooled_paths(self, container_id: str) -> dict[str, str]:
        """Return the engine's paths of a container's pooled volumes, by name, unless it runs."""
        setup = await self.read_setup(container_id) if self.pool.is_open else None
        if setup is None or setup.is_running:
            return {}
        # The engine does not mount a volume that a container only refers to.
        hidden = {m.source for m in setup.spec.mounts if m.target.startswith(HIDDEN_VOLUME_PREFIX)}
        return {
            name: path
            for name, path in setup.mount_points.items()
            if name not in hidden
            and is_engine_path(name, path)
            and self._engine_volumes.is_pooled(await self.find_volume(name))
        }

    async def _show(self, name: str, path: str) -> None:
        with log_failure(self.pool.log, "volume not shown at Docker's path", DrayError):
            await self._engine_paths.show(name, path)

    async def _mount_briefly(self, name: str) -> None:
        async with open_volume(self._client, name) as helper:
            with contextlib.suppress(NotFound):  # the engine has mounted the volume to find out
                async with self.read_archive(helper, "/missing"):
                    pass

    async def _is_alive(self, container_id: str) -> bool:
        setup = await self.read_setup(container_id)
        return setup is not None and setup.is_running

    async def list_unreadable(self, volumes: Iterable[Volume]) -> frozenset[str]:
        """Return the pooled volumes among these without their directory; a slow pool has none."""
        if labelled := [volume for volume in volumes if LABEL_POOL in dict(volume.labels)]:
            with contextlib.suppress(TimeoutError, DrayError, OSError):  # unknown is not unreadable
                async with asyncio.timeout(READABILITY_TIMEOUT_S):
                    await self.pool.has_tried_opening.wait()
                    names = [v.name for v in labelled if self._engine_volumes.is_pooled(v)]
                    missing = await asyncio.to_thread(self._list_missing_directories, names)
                    # A volume may have been removed or converted since it was listed.
                    return missing and missing.intersection(
                        await self._engine_volumes.list_pooled()
                    )
        return frozenset()

    def _list_missing_directories(self, names: Iterable[str]) -> frozenset[str]:
        if not self._readability_lock.acquire(blocking=False):
            return frozenset()
        try:
            missing = {n for n in names if not os.path.isdir(self.pool.get_data_directory(n))}
            if missing and os.path.isdir(self.pool.root / "volumes"):
                missing.difference_update(list_changes(self.pool))
            return frozenset(missing)
        finally:
            self._readability_lock.release()

    async def is_pooled(self, name: str) -> bool:
        """Return whether a volume is in the pool, which is then open."""
        return (
            await self.pool.exists()
            and self._engine_volumes.is_pooled(await self.find_volume(name))
            and await self.pool.open()
        )

    async def find_pooled_project(self, name: str) -> str | None:
        """Return the project of a volume in the pool, without waiting for the engine."""
        if name[:1] == "/" or not await self.pool.exists():
            return None
        with contextlib.suppress(DrayError):  # a broken pool must not stop plain volumes' backups
            await self.pool.open()
        project = await self._engine_volumes.find_project(name)
        return project if project is not None and await self.pool.open() else None

    async def find_volume_directory(self, name: str) -> str:
        """Return the directory of a volume's files, in the engine or the pool; empty: neither."""
        if await self.is_pooled(name):
            return str(self.pool.get_data_directory(name))
        return await super().find_volume_directory(name)

    @contextlib.asynccontextmanager
    async def open_volume(self, name: str) -> AsyncIterator[str]:
        """Give the id of a container that has a volume, after mounting the pool if it is in it."""
        await self.is_pooled(name)
        path = await self.host_paths.find_path_with_disks(name)
        async with open_volume(self._client, name, path) as container_id:
            yield container_id

    async def list_storage(self, *, with_sizes: bool) -> StorageAnswer:
        """Return all images and volumes of the engine."""
        storage = await super().list_storage(with_sizes=with_sizes)
        if not with_sizes:
            return storage
        directories = await self._list_outside_directories(storage)
        sizes: dict[str, int | None] = dict.fromkeys(directories)
        held: dict[str, int] = {}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SIZES_TIMEOUT_S):
                for name, directory in directories.items():
                    with contextlib.suppress(DrayError):  # its size is then unknown
                        sizes[name] = await measure_directory(directory)
                with contextlib.suppress(DrayError):  # likewise
                    held = await self._measure_snapshots()
        volumes = tuple(
            replace(
                volume,
                size_bytes=sizes.get(volume.name, volume.size_bytes),
                snapshot_bytes=held.get(volume.name),
            )
            for volume in storage.volumes
        )
        return replace(storage, volumes=volumes)

    async def _measure_snapshots(self) -> dict[str, int]:
        if not (await self.pool.exists() and await self.pool.open()):
            return {}
        return await Snapshots(self.pool).measure(list(await self._engine_volumes.list_pooled()))

    async def _list_outside_directories(self, storage: StorageAnswer) -> dict[str, str]:
        """Return the directories of pooled and in-place volumes; the engine measures neither."""
        pooled = await self._engine_volumes.list_pooled() if await self.pool.exists() else {}
        directories = {name: str(self.pool.get_data_directory(name)) for name in pooled}
        for stored in storage.volumes:
            if stored.name not in pooled and is_directory_key(stored.key):
                volume = await self.find_volume(stored.name)
                if volume is not None and (path := find_in_place_directory(volume)):
                    directories[stored.name] = f"{path}/"  # it may be a link
        return directories

    async def remove_volume(self, name: str) -> Refused | None:
        """Remove a volume with its data and snapshots; refused while a container mounts it.

        A directory that the server had before keeps the data.
        """
        records = await self.host_paths.list_records()
        if any(record.volume == name and record.should_be_live for record in records):
            # A caller's timeout must not restart a long copy for ever.
            return await run_to_end(self._hand_back_and_remove(name))
        return await self._remove_with_data(name)

    async def return_host_paths(self) -> None:
        """Give the server its paths and volume names back, with the data; the daemon has stopped.

        Raises:
            DrayError: Some cannot be moved. No data is lost, and it may be repeated.
        """
        await self.moved_volumes.remove_all()
        for record in await self.host_paths.list_records():
            volume = await self.find_volume(record.volume)
            if not await self.host_paths.hand_back(record.volume) or record.is_file or not volume:
                continue
            labels = tuple(label for label in volume.labels if label[0] != LABEL_POOL)
            request = build_in_place_request(volume.name, labels, record.path)
            refused = await self._remove_with_data(volume.name) or await self.ensure_volume(request)
            if refused is not None:
                raise FailedPrecondition(f"cannot return {record.path}: {refused.message}")

    async def _hand_back_and_remove(self, name: str) -> Refused | None:
        for volume in (await self.list_storage(with_sizes=False)).volumes:
            if volume.name == name and volume.users:
                text = f"volume {name} is in use by {', '.join(volume.users)}"
                return Refused(RefusalKind.OTHER, text, retryable=True)
        try:
            async with self.host_paths.removing(name):
                return await self._remove_with_data(name)
        except Unavailable, DeadlineExceeded:  # the engine
            raise
        except DrayError as error:
            return Refused(RefusalKind.OTHER, str(error), retryable=error.retryable)

    async def _remove_with_data(self, name: str) -> Refused | None:
        try:
            if await self.is_pooled(name) or name in await call(list_changes, self.pool):
                async with lock_volumes(self.pool, self, [name]):
                    if await self.is_pooled(name):
                        await Replacements(self.pool, self).remove(name)
                        return None
        except Unavailable, DeadlineExceeded:  # the engine
            raise
        except DrayError as error:
            return Refused(RefusalKind.OTHER, error.message, retryable=error.retryable)
        return await super().remove_volume(name)


async def list_unreadable_volumes(runtime: Runtime, volumes: Iterable[Volume]) -> frozenset[str]:
    """Return the volumes that the engine still lists, although their files are out of reach."""
    if isinstance(runtime, PoolRuntime):
        return await runtime.list_unreadable(volumes)
    return frozenset()


async def keep_showing_volumes(runtime: Runtime) -> None:
    """Keep the files of pooled volumes at the engine's paths, until cancelled."""
    await (runtime.keep_showing_volumes() if isinstance(runtime, PoolRuntime) else asyncio.Future())


@contextlib.asynccontextmanager
async def while_replacing(pool: Pool, host_paths: HostPaths, name: str) -> AsyncIterator[None]:
    """Surround the exchange of a volume's directory, so that no path shows the old one after it."""
    async with host_paths.replacing(name):
        yield
    if pool.is_open:
        with log_failure(pool.log, "volume not shown at Docker's path", DrayError):
            await call(renew_mounts, name, str(pool.get_data_directory(name)))


def get_host_paths(runtime: Runtime, root: Path, log: Logger) -> HostPaths:
    """Return a runtime's host paths; for one without a pool, those recorded below `root`."""
    return runtime.host_paths if isinstance(runtime, PoolRuntime) else HostPaths(runtime, root, log)


def list_host_paths(runtime: Runtime) -> tuple[HostPathReport, ...]:
    """Return the state of the server's paths that became volumes, and of its moved volumes."""
    if not isinstance(runtime, PoolRuntime):
        return ()
    return (*runtime.host_paths.list_reports(), *runtime.moved_volumes.list_reports())


async def mark_moved_volume(runtime: Runtime, name: str, project: str, key: str) -> None:
    """Make jobs fail that use the name of a volume which was removed after its data had left."""
    has_generated_name = is_directory_key(key) or parse_anonymous_key(key)
    if isinstance(runtime, PoolRuntime) and project and not has_generated_name:
        await runtime.moved_volumes.mark(name, project, key)


async def unmark_moved_volume(runtime: Runtime, name: str) -> None:
    """Free the name of a moved volume."""
    if isinstance(runtime, PoolRuntime):
        await runtime.moved_volumes.remove(name)


async def find_pool(runtime: Runtime, name: str, project: str = "") -> Pool | None:
    """Return the pool that holds a volume, of `project` if one is given.

    None: it is a plain one, another project's, or a bind mount's path.
    """
    if not isinstance(runtime, PoolRuntime):
        return None
    owner = await runtime.find_pooled_project(name)
    return runtime.pool if owner is not None and project in ("", owner) else None


async def locate_scratch(runtime: Runtime, name: str, directory: str) -> str:
    """Return the path beside which temporary copies of a volume go; they are not replicated."""
    pool = await find_pool(runtime, name)
    return directory if pool is None else str(pool.root / "scratch/copy")


async def locate_disk(runtime: Runtime, name: str, directory: str) -> str:
    """Return a directory of the file system whose loss takes a volume with it."""
    if (pool := await find_pool(runtime, name)) is None:
        return directory
    return str(await call(pool.locate_disk))
