"""Keeps a server's directory live while its volume is on this node, and retires it otherwise.

At first the directory itself is the volume. Once the data is elsewhere on the node, such as in the
pool, the old files are set aside and the data is mounted at the path. When the leader reports that
the data is on another node, the path gets a note and a seal. A hard-linked data file is treated
alike.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from dataclasses import replace
from pathlib import Path

from dray.clock import SystemClock
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, NotFound, Unavailable
from dray.model import VolumeSpec
from dray.node import older_data
from dray.node.runtime.core.volumes import find_in_place_directory
from dray.node.runtime.interface import Runtime
from dray.node.volumes.capture import list_directory_users
from dray.node.volumes.capture.mounts import is_within
from dray.node.volumes.pool import host_files, host_mounts, host_records, seals
from dray.node.volumes.pool.blocking import measure_directory, run_to_end
from dray.node.volumes.pool.engine_volumes import LABEL_POOL
from dray.node.volumes.pool.host_records import HostPathRecord
from dray.node.volumes.transfers import copy_directory, remove_directory
from dray.utils import strict_path
from dray.views import DirectoryReport, HostPathReport


class HostPaths:
    """The paths of this server that became volumes. Methods ignore the names of other volumes."""

    def __init__(
        self,
        runtime: Runtime,
        root: Path,
        log: Logger,
        list_unfinished: Callable[[], Collection[str]] = tuple,
        measure_returnable: Callable[[str], Awaitable[int]] | None = None,
    ) -> None:
        """Keep the records below `root`; `list_unfinished` names half-changed volumes.

        `measure_returnable` returns what the node's pool gives back to a directory's disk.
        """
        self._runtime, self._root, self._log = runtime, root, log
        self._clock = SystemClock()  # its times are compared with those of files
        self._list_unfinished = list_unfinished
        self._measure_returnable = measure_returnable
        self._records: dict[str, HostPathRecord] = {}
        self._legacy_volumes: set[str] | None = None  # None: nothing is loaded yet
        self._locks = weakref.WeakValueDictionary[str, asyncio.Lock]()
        self._replacements: Counter[str] = Counter()  # those that are running, by volume
        self._sources: dict[str, str] = {}  # what is mounted, by volume
        self._later_writes: dict[str, str] = {}  # one file each, so that no poll searches again
        self._problems: dict[str, str] = {}
        self._written_volumes: set[str] = set()  # unmounted while a file was open for writing

    async def list_records(self) -> list[HostPathRecord]:
        """Return the records of all paths."""
        await self._load()
        return list(self._records.values())

    def list_reports(self) -> tuple[HostPathReport, ...]:
        """Return the state of all paths for the leader."""
        return tuple(
            HostPathReport(
                *(record.project, record.key, name, record.path),
                is_removed=record.is_removed,
                is_retired=record.is_retired,
                problem=self._problems.get(name, ""),
            )
            for name, record in sorted(self._records.items())
        )

    async def add(self, project: str, volume: VolumeSpec, path: str) -> None:
        """Record that a path has just become a volume."""
        async with self._lock(volume.name) as earlier:
            record = await _call(_build_record, project, volume, path)
            if earlier is not None:
                await self._forget(earlier)
            await _call(host_files.remove_retired_note, record)
            if not record.is_file or await self._is_linked_data_file(record):
                await self._store(record)

    async def locate(self, project: str, volume: VolumeSpec, path: str) -> DirectoryReport:
        """Report whether a path is, or was, the data of a volume."""
        asked = await _call(_build_record, project, volume, path)
        async with self._lock(volume.name) as record:
            if record is None:
                await self._import_legacy(asked)
        await self._sync(volume.name)
        is_directory_itself = await self._find_in_place_directory(volume.name) == path
        if is_directory_itself or await self._has_data(asked):
            return DirectoryReport(is_in_place=True)
        record = self._records.get(volume.name)
        if record is None or record.real_path != asked.real_path:
            return DirectoryReport()
        return DirectoryReport(left_unix_s=record.left_unix_s or self._clock.unix_s())

    async def sync_all(self) -> None:
        """Mount what is missing, as after a reboot, and update the problems of all paths."""
        for record in await self.list_records():
            if record.left_unix_s:  # otherwise there is nothing to maintain
                await self._sync(record.volume)

    async def find_path_with_disks(self, name: str) -> str:
        """Return the live path of a volume, if the host has disks below that; otherwise empty.

        Containers must then mount the path: the engine's mount of the volume may lack the disks,
        or unmount them.
        """
        await self._load()
        record = self._records.get(name)
        if path := await self._find_in_place_directory(name):
            return path if await _call(host_mounts.list_disks_below, path) else ""
        if record is None or not await _call(host_mounts.list_disks_below, record.real_path):
            return ""
        await self._sync(name)
        return record.real_path if await self._has_data(record) else ""

    async def protect_disks(self) -> None:
        """Make the mounts of earlier releases' volumes safe to unmount; it needs no engine."""
        with log_failure(self._log, "disks below directories not protected", DrayError):
            await self._load()
            if self._legacy_volumes:
                await _call(host_mounts.isolate_engine_mounts, self._legacy_volumes)

    @contextlib.asynccontextmanager
    async def replacing(self, name: str) -> AsyncIterator[None]:
        """Unmount a volume from its path while its data is replaced, then mount the new data.

        Raises:
            FailedPrecondition: The host has a disk below the mounted volume.
        """
        self._replacements += Counter([name])
        try:
            async with self._lock(name) as record:
                if record is not None and record.should_be_live:
                    await self._unmount(record)
                    if not record.left_unix_s and await self._has_data(record):
                        await self._store(replace(record, left_unix_s=self._clock.unix_s()))
            yield
        finally:
            self._replacements -= Counter([name])
            await self._sync(name)

    def may_be_written(self, name: str) -> bool:
        """Return whether a process of the server can still write to a volume's unmounted data."""
        return name in self._written_volumes

    def forget_writers(self, name: str) -> None:
        """Note that the data which those processes write to is no longer the volume."""
        self._written_volumes.discard(name)

    async def retire(self, name: str) -> None:
        """Mark a path whose data is now on another node. The server's own files stay."""
        async with self._lock(name) as record:
            if record is None or record.is_retired:
                return
            if record.has_compose_files:  # users need them to deploy
                with log_failure(self._log, "project directory not restored", DrayError):
                    await self._copy_back(record)
            left_unix_s = self._records[name].left_unix_s or self._clock.unix_s()
            await self._unmount(record)
            await _call(host_files.mark_retired, record)
            retired = replace(self._records[name], is_retired=True, was_outdated=True)
            await self._store(replace(retired, is_removed=False, left_unix_s=left_unix_s))
            self._log.warning("directory retired", volume=name, path=record.path)
            with log_failure(self._log, "retired path not sealed", DrayError):  # `_sync` retries
                await self._keep_sealed(self._records[name])
        await self._sync(name)

    async def resume(self, name: str) -> None:
        """Make a retired path live again, since this node has the current data."""
        async with self._lock(name) as record:
            if record is not None and record.is_retired:
                await _call(host_files.unseal, record)
                await self._store(replace(record, is_retired=False))
        await self._sync(name)

    async def release(self, name: str) -> None:
        """Forget the path of a volume that was deleted. A new volume of that name is unrelated."""
        async with self._lock(name) as record:
            if record is None:
                return
            if record.is_removed or not await self._runtime.volume_exists(name):
                await self._forget(record)

    @contextlib.asynccontextmanager
    async def removing(self, name: str) -> AsyncIterator[None]:
        """Leave a volume's data at its path as ordinary files, and let the block remove the volume.

        Raises:
            DrayError: The data cannot be copied, and remains in the volume.
        """
        try:
            async with self._lock(name) as record:
                if record is not None:
                    await self._copy_back(record)
                self._replacements += Counter([name])
            try:
                yield
                if not await self._runtime.volume_exists(name):
                    await self._mark_removed(name)
            finally:
                self._replacements -= Counter([name])
        finally:
            await self._sync(name)

    async def hand_back(self, name: str) -> bool:
        """Replace the mount at a path by a copy of the data; return whether that was needed.

        If the volume stays and the daemon starts again, it mounts the volume again.
        A retired path becomes readable.
        """
        async with self._lock(name) as record:
            if record is not None and record.is_retired:
                await _call(host_files.unseal, record)
            return record is not None and await self._copy_back(record)

    async def _unmount(self, record: HostPathRecord) -> None:
        if await _call(host_mounts.unmount_volume, record.volume, record.real_path):
            self._written_volumes.add(record.volume)

    async def _mark_removed(self, name: str) -> None:
        async with self._lock(name) as record:
            if record is not None and record.should_be_live:
                left_unix_s = record.left_unix_s or self._clock.unix_s()
                await self._store(replace(record, is_removed=True, left_unix_s=left_unix_s))

    async def _sync(self, name: str) -> None:
        async with self._lock(name) as record:
            if record is None or self._replacements[name]:
                return
            try:
                if record.should_be_live:
                    await self._make_live(record)
                elif record.is_retired:
                    await self._keep_sealed(record)
                if (record := self._records.get(name)) is not None:
                    self._problems[name] = await _call(_describe_problem, record)
            except Unavailable, DeadlineExceeded:  # the engine is down; the next pass retries
                return
            except DrayError as error:
                self._problems[name] = f"does not show the current data: {error.message}"

    async def _keep_sealed(self, record: HostPathRecord) -> None:
        """Keep a retired path unreadable for as long as users leave its note."""
        others = (other.real_path for other in self._records.values() if other != record)
        # Users deploy from the first kind. A seal inside another path would count as its disk.
        if record.has_compose_files or any(is_within(record.real_path, path) for path in others):
            return
        if await _call(seals.is_sealed, record.real_path):
            if not await _call(strict_path.lexists, host_files.locate_seal_note(record)):
                await _call(host_files.unseal, record)
                await _call(host_files.remove_retired_note, record)
        elif await _call(os.path.lexists, host_files.locate_retired_note(record)):
            # After a start without the data, the files are a copy that users may still recover.
            is_copy = await self._find_in_place_directory(record.volume)
            if not (is_copy or self._find_volume_inside(record)):
                await _call(host_files.seal, record)

    async def _make_live(self, record: HostPathRecord) -> None:
        name, path = record.volume, record.real_path
        if await _call(host_files.is_same_file, self._sources.get(name, ""), path):
            return
        self._sources.pop(name, None)
        if name in await _call(self._list_unfinished):
            return
        source = await self._find_source(record)
        if await _call(host_files.is_same_file, source, path):
            if await _call(host_mounts.is_volume_mounted, name, path):
                self._sources[name] = source
            else:
                await _call(host_files.remove_retired_note, record)
                await self._store(
                    replace(record, left_unix_s=0.0, was_outdated=False, was_frozen=False)
                )
        elif not record.left_unix_s:
            if source and source != path:  # a user has replaced the file or the volume
                await self._forget(record)
        elif await _call(strict_path.isdir, posixpath.dirname(path)):  # or users have removed it
            await _call(host_mounts.unmount_volume, name, path)
            if not await _call(strict_path.exists, source):
                raise FailedPrecondition("the volume's files are missing from the node")
            await self._vacate(record, source if record.was_outdated else "")
            await _call(host_mounts.mount_volume, source, path)
            self._sources[name] = source
            self._log.info("volume mounted at its directory", volume=name, path=record.path)

    async def _vacate(self, record: HostPathRecord, source: str = "") -> HostPathRecord:
        """Set the server's files aside, so that the path never shows old data."""
        if other := self._find_volume_inside(record):
            raise FailedPrecondition(f"{other.path} is volume {other.project}/{other.key}")
        if await _call(host_files.has_own_files, record):
            await self._check_unused(record)
            written = self._later_writes.pop(record.volume, "")
            if not await _call(host_files.is_unsent, record, written, source):
                written = await _call(host_files.find_later_write, record, source)
            is_users_checkout = record.was_outdated and record.has_compose_files
            if written and (record.was_frozen or is_users_checkout):
                self._later_writes[record.volume] = written
                await _call(host_files.mark_retired, record)
                raise FailedPrecondition(
                    f"it has edits that the volume may lack, such as {written}. "
                    + ("Send them with `dray up`, or rename it" if source else "Rename it")
                    + ", and dray mounts the volume there; then copy what is missing into that"
                )
            old_path = await _call(host_files.name_old_files, record)
            has_writers = await _call(host_files.is_open_for_writing, record)
            if written or has_writers:
                await self._store(record := replace(record, unmerged_path=old_path))
            await _call(host_files.set_aside, record, old_path)
            self._log.info("old files set aside", volume=record.volume, path=old_path)
        await _call(host_files.create_placeholder, record)
        await _call(host_files.remove_retired_note, record)
        await self._store(record := replace(record, was_outdated=False, was_frozen=False))
        return record

    async def _copy_back(self, record: HostPathRecord) -> bool:
        if not record.left_unix_s or record.is_removed or record.was_outdated:
            return False
        if await _call(host_mounts.is_volume_mounted, record.volume, record.real_path):
            await self._check_unused(record)
            await self._unmount(record)
        if self._find_volume_inside(record):
            return False
        source = await self._find_source(record)
        needed = (source, posixpath.dirname(record.real_path))
        if await self._has_data(record) or not await _call(all, map(strict_path.exists, needed)):
            return False
        directory = posixpath.dirname(source) if record.is_file else source
        copy = await _call(host_files.locate_copy, record)
        size_bytes = await measure_directory(directory)
        if self._measure_returnable:
            size_bytes -= await self._measure_returnable(posixpath.dirname(copy))
        await _call(host_files.check_space, record, size_bytes)
        await remove_directory(copy)  # of an interrupted attempt
        try:
            await copy_directory(directory, copy)
            record = await self._vacate(record)
            await _call(host_files.install_copy, record)
        finally:
            await remove_directory(copy)
        await self._store(replace(record, left_unix_s=self._clock.unix_s(), was_outdated=True))
        return True

    def _find_volume_inside(self, record: HostPathRecord) -> HostPathRecord | None:
        """Return another volume whose data is among the files that a volume has left."""
        for other in self._records.values():
            is_in_place = other.should_be_live and not (other.left_unix_s or other.is_file)
            if is_in_place and is_within(other.real_path, record.real_path):
                return other
        return None

    async def _check_unused(self, record: HostPathRecord) -> None:
        if users := await list_directory_users(self._runtime, record.path, writers_only=False):
            names = ", ".join(user.name for user in users)
            raise FailedPrecondition(f"{names} uses the files at {record.path}; stop it first")

    async def _import_legacy(self, record: HostPathRecord) -> None:
        """Record a path that an earlier release has adopted; it did not store the path itself."""
        file = host_records.locate_record(self._root, record)
        if not (left_unix_s := await _call(older_data.read_marker_unix_s, file)):
            return
        volume = await self._runtime.find_volume(record.volume)
        if record.is_file and not await self._is_linked_data_file(record):
            is_pooled = volume is not None and LABEL_POOL in dict(volume.labels)
            if not (is_pooled and await _call(host_files.looks_like_data_file, record.path)):
                return
        frozen = replace(record, left_unix_s=left_unix_s, was_outdated=True, was_frozen=True)
        await self._store(replace(frozen, is_removed=volume is None))

    async def _find_source(self, record: HostPathRecord) -> str:
        """Return the real path of the data that belongs at a path; empty: there is no volume."""
        with contextlib.suppress(NotFound):
            if directory := await self._runtime.find_volume_directory(record.volume):
                real: str = await _call(os.path.realpath, directory)
                return f"{real}/{posixpath.basename(record.key)}" if record.is_file else real
        return ""

    async def _find_in_place_directory(self, name: str) -> str:
        volume = await self._runtime.find_volume(name)
        return find_in_place_directory(volume) if volume else ""

    async def _has_data(self, record: HostPathRecord) -> bool:
        return await _call(host_files.is_same_file, await self._find_source(record), record.path)

    async def _is_linked_data_file(self, record: HostPathRecord) -> bool:
        is_linked = await self._has_data(record)
        return is_linked and await _call(host_files.looks_like_data_file, record.path)

    async def _store(self, record: HostPathRecord) -> None:
        async def write() -> None:
            await _call(host_records.write_record, self._root, record)
            self._records[record.volume] = record

        if self._records.get(record.volume) != record:
            await run_to_end(write())

    async def _forget(self, record: HostPathRecord) -> None:
        if record.is_retired:
            await _call(host_files.unseal, record)
        await _call(host_mounts.unmount_volume, record.volume, record.real_path)
        await _call(host_records.remove_record, self._root, record)
        self.forget_writers(record.volume)
        for by_volume in (self._records, self._sources, self._later_writes, self._problems):
            by_volume.pop(record.volume, None)

    async def _load(self) -> None:
        async with self._locks.setdefault("", asyncio.Lock()):
            if self._legacy_volumes is None:
                self._records = await _call(host_records.read_records, self._root, self._log)
                self._legacy_volumes = await _call(
                    older_data.list_marked_in_place_volumes, self._root
                )

    @contextlib.asynccontextmanager
    async def _lock(self, name: str) -> AsyncIterator[HostPathRecord | None]:
        await self._load()
        async with self._locks.setdefault(name, asyncio.Lock()):
            yield self._records.get(name)


def _build_record(project: str, volume: VolumeSpec, path: str) -> HostPathRecord:
    is_file = volume.local is not None and volume.local.is_file
    return HostPathRecord(project, volume.key, volume.name, path, os.path.realpath(path), is_file)


def _describe_problem(record: HostPathRecord) -> str:
    """Return what users should know about a path, as the rest of a sentence about it."""
    return ". It ".join(_list_problems(record))


def _list_problems(record: HostPathRecord) -> Iterator[str]:
    notes = (host_files.locate_seal_note(record), host_files.locate_retired_note(record))
    if record.is_retired and (note := next(filter(os.path.lexists, notes), "")):
        yield (
            "is retired, because its data is now on another node. "
            f"To leave it there, change the jobs that use this path and remove {note}"
        )
    is_mounted = record.should_be_live and record.left_unix_s
    if is_mounted and (disks := host_mounts.list_disks_below(record.real_path)):
        yield (
            f"has another file system at {disks[0]}, which replicas, backups and moves lack. "
            "Mount it outside of this directory"
        )
    if record.unmerged_path and os.path.lexists(record.unmerged_path):
        yield (
            "was being written to while it did not show the volume. Those files are now in "
            f"{record.unmerged_path}: restart the programs that have them open, "
            "copy back what you need, then remove them"
        )


async def _call[T](function: Callable[..., T], *arguments: object) -> T:
    try:
        return await run_to_end(asyncio.to_thread(function, *arguments))
    except OSError as error:
        raise FailedPrecondition(f"cannot access the server's path: {error.strerror}") from error
