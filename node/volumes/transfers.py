"""Reads and replaces whole volumes for backups, restores and moves."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import stat
import sys
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.data.kinds import classify_driver
from dray.errors import DrayError, ErrorCode, FailedPrecondition, NotFound
from dray.names import ClusterId
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
    build_adoption_labels,
    build_volume_request,
    find_in_place_directory,
)
from dray.node.runtime.interface import Runtime
from dray.node.volumes import project_files
from dray.node.volumes.capture import list_directory_users
from dray.node.volumes.directories import (
    ensure_replaceable_directory,
    is_unfinished,
    list_staging_directories,
    new_staging_path,
    parse_userns_offset,
    resolve_bind_directory,
    resolve_volume_directory,
)
from dray.utils import strict_path
from dray.utils.priority import wrap_as_helper
from dray.utils.processes import Worker
from dray.views import VolumeTarget
from dray.volume_archive.entries import MANIFEST_HEADER

CHUNK_BYTES: Final = 65_536
_REPORT_BYTES_MAX: Final = 1024**2  # a worker's error is one line of JSON, with whole paths
_CANCELLED_TIMEOUT_S: Final = 2.0  # for cleaning up; the daemon may be stopping
# UTF-8 mode: the names of files are decoded alike on all nodes, whatever their locale.
_WORKER_COMMAND: Final = (sys.executable, "-P", "-X", "utf8", "-m", "dray.node.volumes.worker")


@dataclass(frozen=True, slots=True)
class _VolumeLocation:
    """Where the files of a volume are, and the offset of their owners."""

    directory: str
    owner_offset: tuple[int, int] = (0, 0)


_Stage = Callable[[_VolumeLocation, str], Awaitable[None]]
"""Creates the staging directory of a volume, with the new files verified and on disk."""


class VolumeTransfers:
    """The transfers of a node. A volume has any number of readers, or one writer."""

    def __init__(
        self,
        runtime: Runtime,
        log: Logger,
        while_swapping: Callable[
            [str], contextlib.AbstractAsyncContextManager[object]
        ] = contextlib.nullcontext,
    ) -> None:
        """Store the dependencies; `while_swapping` surrounds the exchange of a volume's files."""
        self._while_swapping = while_swapping
        self._runtime = runtime
        self._log = log
        # Volume, and whether it is being replaced.
        self._active_transfers: list[tuple[str, bool]] = []
        self._replacement_counts: Counter[str] = Counter()

    def count_replacements(self, name: str) -> int:
        """Return how often a volume was locked exclusively, as everything that replaces it does."""
        return self._replacement_counts[name]

    async def check_project_owns_volume(self, target: VolumeTarget) -> None:
        """Check that a volume belongs to the project that the caller was authorised for.

        Raises:
            NotFound: The project has no such volume here.
        """
        if target.project and not await self._belongs_to_project(target):
            raise NotFound(
                f"project {target.project} has no volume {target.name} on this node",
                hint="a project adopts no volume that only binds a directory, and a tenant's "
                "project adopts none; see `dray volume ls`",
            )

    @contextlib.contextmanager
    def lock(self, name: str, *, is_exclusive: bool = False) -> Iterator[None]:
        """Keep a volume from being replaced; if exclusive, also from being copied.

        Raises:
            FailedPrecondition: Another transfer is in the way.
        """
        if (name, True) in self._active_transfers or (
            is_exclusive and (name, False) in self._active_transfers
        ):
            raise FailedPrecondition(
                f"another copy, backup, restore or move of volume {name} is running on this node",
                hint="retry when it has finished",
            )
        self._active_transfers.append((name, is_exclusive))
        if is_exclusive:
            self._replacement_counts[name] += 1
        try:
            yield
        finally:
            self._active_transfers.remove((name, is_exclusive))

    async def is_directly_readable(self, target: VolumeTarget) -> bool:
        """Return whether a volume's files can be read without the engine."""
        await self.check_project_owns_volume(target)
        with self.lock(target.name):
            try:
                await self._locate_volume(target.name)
            except FailedPrecondition:
                return False
        return True

    async def read(self, target: VolumeTarget, *, is_manifest: bool) -> AsyncGenerator[bytes]:
        """Yield a volume's exact archive, or its manifest.

        A manifest's header comes before any error: it tells the caller that this node knows them.
        """
        if is_manifest:
            yield MANIFEST_HEADER
        await self.check_project_owns_volume(target)
        with self.lock(target.name):
            location = await self._locate_volume(target.name)
            async with _run_worker("manifest" if is_manifest else "archive", location) as process:
                while piece := await process.stdout.read(CHUNK_BYTES):
                    yield piece

    async def replace(
        self, target: VolumeTarget, cluster_id: ClusterId, archive: AsyncIterator[bytes]
    ) -> None:
        """Replace all files of a volume, which is created if it is missing.

        Until the new files are on disk and verified, the old ones are not touched.

        Raises:
            DrayError: The volume is as it was, unless the message says otherwise.
        """

        async def stage(location: _VolumeLocation, staging: str) -> None:
            async with _run_worker("stage", location, staging) as process:
                await _write_worker_stdin(process, archive)

        await self._replace_volume(target, cluster_id, stage)

    async def locate_data(self, project: str, name: str) -> str:
        """Return the directory of a project's volume, or of a bind mount: `name` is its path.

        Raises:
            NotFound: There is none.
            FailedPrecondition: Its files cannot be read directly.
        """
        if name.startswith("/"):
            return await asyncio.to_thread(resolve_bind_directory, name)
        await self.check_project_owns_volume(VolumeTarget("", name, project))
        return (await self._locate_volume(name)).directory

    async def replace_data(
        self,
        target: VolumeTarget,
        cluster_id: ClusterId,
        fill: Callable[[str, str], Awaitable[None]],
    ) -> None:
        """Like `replace`, but also for a bind mount's path, and with files from `fill`.

        `fill` gets the present directory and the new one, which it must create and flush to disk.
        """

        async def stage(location: _VolumeLocation, staging: str) -> None:
            await fill(location.directory, staging)

        if not target.name.startswith("/"):
            await self._replace_volume(target, cluster_id, stage)
            return
        with self.lock(target.name, is_exclusive=True):
            directory = await asyncio.to_thread(ensure_replaceable_directory, target.name)
            await self._replace_files(target.name, _VolumeLocation(directory), stage)

    async def remove_unfinished(self, cluster_id: ClusterId) -> None:
        """Remove the empty volumes that a crash in the middle of a move or restore has left.

        They would pass for copies of the data.

        Raises:
            DrayError: The engine does not respond.
        """
        for volume in await self._runtime.list_volumes((LABEL_VOLUME_CLUSTER, cluster_id)):
            # It is in use, gone or unreadable, so it is kept.
            with (
                contextlib.suppress(FailedPrecondition, NotFound, OSError),
                self.lock(volume.name),
            ):
                location = await self._locate_volume(volume.name)
                if await asyncio.to_thread(is_unfinished, location.directory):
                    refused = await self._runtime.remove_volume(volume.name)
                    self._log.warning(
                        "unfinished copy found", volume=volume.name, removed=not refused
                    )

    async def _replace_volume(
        self, target: VolumeTarget, cluster_id: ClusterId, stage: _Stage
    ) -> None:
        with self.lock(target.name, is_exclusive=True):
            is_created = await self._ensure_volume(target, cluster_id)
            try:
                if is_created:  # it may soon be the only copy, and no container has it
                    with contextlib.suppress(DrayError):  # the periodic sweep reports it
                        await self._runtime.keep_unused_volumes(cluster_id, ())
                location = await self._locate_volume(target.name)
                await self._replace_files(target.name, location, stage, is_new_volume=is_created)
            except BaseException as error:
                # An empty volume would look like lost data.
                if is_created:
                    is_cancelled = isinstance(error, asyncio.CancelledError)
                    with log_failure(
                        self._log, "incomplete volume not removed", DrayError, TimeoutError
                    ):
                        async with asyncio.timeout(_CANCELLED_TIMEOUT_S if is_cancelled else None):
                            await self._runtime.remove_volume(target.name)
                raise

    async def _replace_files(
        self, name: str, location: _VolumeLocation, stage: _Stage, *, is_new_volume: bool = False
    ) -> None:
        volume = None if name.startswith("/") else await self._runtime.find_volume(name)
        host_path = find_in_place_directory(volume) if volume else ""

        async def check_unused() -> None:
            await self.check_unused(name)
            if host_path:  # the containers of other projects would keep the replaced directory
                await self.check_unused(host_path)

        await check_unused()
        await self._remove_staging_directories(location)
        staging, is_staged = (
            new_staging_path(location.directory, is_new_volume=is_new_volume),
            False,
        )
        try:
            await stage(location, staging)
            key = dict(volume.labels).get(LABEL_VOLUME_KEY, "") if volume else ""
            await keep_project_files(key, location.directory, staging)
            await check_unused()
            is_staged = True
            async with self._while_swapping(name), _run_worker("swap", location, staging):
                pass
        except BaseException as error:
            if isinstance(error, DrayError) and not is_staged:
                error.hint = error.hint or "the volume was not changed"
            if not isinstance(error, asyncio.CancelledError):  # the daemon's stop cannot wait
                await self._remove_staging_directories(location)
            raise
        await self._keep_old_data_if_mounted(name, staging)
        if host_path:  # it was the user's own
            await asyncio.to_thread(os.rename, staging, _name_replaced_data(staging))
        await self._remove_staging_directories(location)

    async def _keep_old_data_if_mounted(self, name: str, old: str) -> None:
        """Keep the old files if a container has started just before the swap: it writes to them."""
        users: tuple[str, ...] = ()
        with contextlib.suppress(DrayError):  # an engine that is down starts none
            users = await self._list_mounting_containers(name)
        if users:
            kept = _name_replaced_data(old)
            await asyncio.to_thread(os.rename, old, kept)
            raise FailedPrecondition(
                f"volume {name} was replaced, but {', '.join(users)} started at that moment and "
                f"may still use the old data, which is kept in {kept} on the node",
                hint="restart the service, then remove that directory",
            )

    async def _remove_staging_directories(self, location: _VolumeLocation) -> None:
        """Remove staging directories, also those that a crash has left."""
        try:
            if await asyncio.to_thread(list_staging_directories, location.directory):
                async with _run_worker("sweep", location):
                    pass
        except (DrayError, OSError) as error:
            self._log.warning("staging not removed", path=location.directory, error=str(error))

    async def _ensure_volume(self, target: VolumeTarget, cluster_id: ClusterId) -> bool:
        """Check that a volume may be replaced, create a missing one, and return whether it was."""
        if not target.project:
            raise FailedPrecondition(
                f"volume {target.name} does not belong to a project of the cluster"
            )
        if await self._runtime.volume_exists(target.name):
            if not (target.is_external or await self._belongs_to_project(target)):
                raise FailedPrecondition(
                    f"volume {target.name} on this node does not belong to project {target.project}"
                )
            if target.is_new:
                raise FailedPrecondition(f"this node has a volume {target.name} already")
            return False
        if target.made is None:
            raise NotFound(f"project {target.project} has no volume {target.name} on this node")
        request = build_volume_request(target.made, target.project, cluster_id)
        if not classify_driver(request.driver, request.driver_opts).is_managed:
            raise FailedPrecondition(
                f"the data of volume {target.name} is not stored by this node's Docker Engine",
                hint="copy its files with `dray volume cp`",
            )
        if target.is_adopted:  # like the original, it has the project's labels only as added ones
            request = replace(request, labels=target.made.labels)
        if (refused := await self._runtime.ensure_volume(request)) is not None:
            raise FailedPrecondition(refused.message)
        if target.is_adopted:
            labels = build_adoption_labels(cluster_id, target.project, target.made.key)
            await self._runtime.label_volume(target.name, labels)
        return True

    async def _belongs_to_project(self, target: VolumeTarget) -> bool:
        volumes = await self._runtime.list_volumes((LABEL_VOLUME_PROJECT, target.project))
        return any(volume.name == target.name for volume in volumes)

    async def _locate_volume(self, name: str) -> _VolumeLocation:
        mountpoint = await self._runtime.find_volume_directory(name)
        directory = await asyncio.to_thread(resolve_volume_directory, name, mountpoint)
        return _VolumeLocation(directory, parse_userns_offset(mountpoint))

    async def _list_mounting_containers(self, name: str) -> tuple[str, ...]:
        if name.startswith("/"):
            directory = await asyncio.to_thread(os.path.realpath, name)
            users = await list_directory_users(self._runtime, directory, writers_only=False)
            return tuple(user.name for user in users)
        volumes = (await self._runtime.list_storage(with_sizes=False)).volumes
        return next((volume.users for volume in volumes if volume.name == name), ())

    async def check_unused(self, name: str) -> None:
        """Raise `FailedPrecondition` if a container mounts a volume or a directory."""
        if users := await self._list_mounting_containers(name):
            raise FailedPrecondition(f"{', '.join(users)} uses volume {name}", hint="stop it first")


def _name_replaced_data(staging: str) -> str:
    return staging.replace(".dray-staging-", ".before-restore-")


async def keep_project_files(key: str, directory: str, staging: str) -> None:
    """Put a project's own files into the data that replaces its directory.

    Otherwise the next deployment from there would undo the releases since the backup.
    """
    try:
        for relative in await asyncio.to_thread(project_files.find_own_paths, Path(directory), key):
            source = Path(directory, relative)
            target = await asyncio.to_thread(project_files.clear_place, Path(staging), relative)
            if stat.S_ISDIR((await asyncio.to_thread(os.lstat, source)).st_mode):
                await copy_directory(str(source), str(target))
            else:
                await asyncio.to_thread(project_files.copy_file, source, target)
    except OSError as error:
        raise FailedPrecondition(f"cannot keep {error.filename}: {error.strerror}") from error


async def copy_directory(source: str, target: str) -> None:
    """Create a verified copy of a directory with all metadata, and flush it to disk.

    Raises:
        DrayError: It failed. The caller removes what there is of the copy.
    """
    location = _VolumeLocation(source)

    async def read_archive() -> AsyncGenerator[bytes]:
        async with _run_worker("archive", location) as reader:
            while piece := await reader.stdout.read(CHUNK_BYTES):
                yield piece

    async with (
        _run_worker("stage", location, target) as writer,
        contextlib.aclosing(read_archive()) as archive,
    ):
        await _write_worker_stdin(writer, archive)


async def remove_directory(path: str) -> None:
    """Remove a directory with all its files, if it exists.

    Raises:
        DrayError: Some are left.
    """
    if await asyncio.to_thread(strict_path.lexists, path):
        async with _run_worker("remove", _VolumeLocation(path)):
            pass


@contextlib.asynccontextmanager
async def _run_worker(
    action: str, location: _VolumeLocation, staging: str = ""
) -> AsyncIterator[Worker]:
    """Run a worker, and wait for it when the block ends; if the block fails it is killed.

    Raises:
        DrayError: The worker failed.
    """
    arguments = (action, location.directory, *map(str, location.owner_offset), staging)
    command = await asyncio.to_thread(wrap_as_helper, (*_WORKER_COMMAND, *arguments))
    try:
        worker = await Worker.start(
            command, error_bytes_max=_REPORT_BYTES_MAX, start_new_session=True
        )
    except OSError as error:
        raise FailedPrecondition(f"cannot start the volume copy process: {error}") from error
    async with worker:
        yield worker
        result = await worker.finish()
    if result.status:
        last_line = result.errors.strip().rpartition("\n")[2]
        try:
            code, message = json.loads(last_line)
        except ValueError:
            cause = last_line[:300] or f"exit status {result.status}"
            raise FailedPrecondition(f"the volume copy process failed: {cause}") from None
        raise DrayError(message, code=ErrorCode(code))


async def _write_worker_stdin(process: Worker, archive: AsyncIterator[bytes]) -> None:
    """Write an archive to a worker until it exits, which then reports the cause."""
    async for piece in archive:
        try:
            process.stdin.write(piece)
            await process.stdin.drain()
        except ConnectionError:  # the worker has exited, and reports the cause
            return
