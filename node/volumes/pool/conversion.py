"""Converts unused volumes between the engine's storage and the pool.

The old data is removed only after its verified copy is on the disk and in place. The caller holds
the volume's lock.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.errors import DrayError, FailedPrecondition, ResourceExhausted
from dray.machine.disk_space import free_bytes_min
from dray.node.runtime.core.volumes import find_in_place_directory
from dray.node.runtime.interface import Runtime, Volume
from dray.node.volumes.directories import new_staging_path, resolve_volume_directory
from dray.node.volumes.pool import btrfs, records
from dray.node.volumes.pool.blocking import call, measure_directory, run_to_end
from dray.node.volumes.pool.engine_volumes import EngineVolumes
from dray.node.volumes.pool.live_copies import Command, LiveCopies, LiveCopy, PoolCopy, open_copy
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.records import Change, ChangeKind
from dray.node.volumes.pool.replacement import ORPHAN_SUFFIX, Replacements
from dray.node.volumes.transfers import copy_directory, remove_directory
from dray.utils import strict_path

_TEMPORARY_SUFFIX: Final = ".dray-conversion"  # of the volume in which a plain copy is made
_TEMPORARY_LABELS: Final = {"dray.conversion": "true"}
_MOVED_SUFFIX: Final = ".dray-moved"  # of a plain volume's directory, so that nothing mounts it
_REPLACED_DIRECTORY: Final = "dray-converted"  # in the engine's directory; its content is garbage


class Conversions:
    """Moves volumes into and out of a pool."""

    def __init__(self, pool: Pool, runtime: Runtime, live: LiveCopies | None = None) -> None:
        """Store the dependencies. A caller with `live` copies also calls `remove_replaced_data`."""
        self._live = live
        self.has_replaced_data = True  # as an earlier daemon may have left
        self._pool = pool
        self._runtime = runtime
        self._engine = EngineVolumes(pool, runtime)
        self._replacements = Replacements(pool, runtime)

    async def locate(self, name: str) -> str:
        """Return the directory of a volume's files, pooled or plain."""
        if self._engine.is_pooled(await self._runtime.find_volume(name)):
            directory = str(self._pool.get_data_directory(name))
        else:
            directory = await self._runtime.find_volume_directory(name)
        return await call(resolve_volume_directory, name, directory)

    async def make_space_in_pool(self, volumes: list[Volume]) -> int:
        """Create or grow the pool for the plain volumes without a live copy; return their size."""
        size_bytes = await self._measure([v for v in volumes if not await self._find_live_copy(v)])
        await self._engine.create_pool(size_bytes)
        await self._pool.ensure_space(size_bytes)
        return size_bytes

    async def copy_ahead(self, volume: Volume) -> LiveCopy:
        """Return the live copy of a plain volume, after starting a missing one."""
        assert self._live is not None
        if live := await self._find_live_copy(volume):
            return live
        size_bytes = await self.make_space_in_pool([volume])
        return await self._live.start(volume.name, await self.locate(volume.name), size_bytes)

    async def _find_live_copy(self, volume: Volume) -> LiveCopy | None:
        return self._live.find(volume.name, await self.locate(volume.name)) if self._live else None

    @contextlib.asynccontextmanager
    async def _take_copy(self, volume: Volume, directory: str) -> AsyncIterator[PoolCopy]:
        """Give a volume's live copy, or else an empty one. It is removed unless it is renamed."""
        if (live := await self._find_live_copy(volume)) is None:
            await self.make_space_in_pool([volume])
            async with open_copy(self._pool, directory) as copy:
                yield copy
            return
        assert self._live is not None
        try:
            yield await live.take()
        finally:
            await self._live.discard(volume.name)

    async def remove_replaced_data(self) -> None:
        """Delete the old files of converted volumes, which would have prolonged their pause."""
        self.has_replaced_data = False
        try:
            replaced = await self._locate_replaced_data()
            for path in await call(strict_path.glob, replaced, "*"):
                await remove_directory(str(path))
        except DrayError:
            self.has_replaced_data = True
            raise

    async def _locate_replaced_data(self) -> Path:
        return Path((await self._runtime.info()).data_root, _REPLACED_DIRECTORY)

    async def check_space_in_engine(self, volumes: list[Volume]) -> None:
        """Raise `ResourceExhausted` unless the engine's disk has space for pooled volumes."""
        size_bytes = await self._measure(volumes)
        data_root = (await self._runtime.info()).data_root
        disk = await call(shutil.disk_usage, f"{data_root}/volumes")
        free_bytes = disk.free + await self._pool.measure_returnable(f"{data_root}/volumes")
        if free_bytes - size_bytes < free_bytes_min(disk.total):
            names = ", ".join(volume.name for volume in volumes)
            raise ResourceExhausted(
                f"{data_root} has no space for the {size_bytes // 1024**2} MiB of {names}",
                hint="free disk space on the node",
            )

    async def move_in(self, volume: Volume) -> None:
        """Convert a plain volume. With a live copy, only its last changes are left to copy."""
        name, directory = volume.name, await self.locate(volume.name)
        await self._check_unused(name, directory)
        replaced = "" if find_in_place_directory(volume) else directory  # a user's own one stays
        change = Change(ChangeKind.COPY_IN, name, dict(volume.labels), plain_directory=replaced)
        incoming = self._replacements.get_incoming(name)
        async with self._take_copy(volume, directory) as copy:
            await self._pool.discard(incoming)
            await copy.run(Command.FINISH if replaced else Command.FINISH_BESIDE_WRITERS)
            await self._check_unused(name, directory)
            change = await self._replacements.plan_keeping(change, change.labels, ORPHAN_SUFFIX, ())
            await call(records.write_change, self._pool, change)
            await call(self._replacements.move, copy.subvolume, incoming)
        if replaced:
            await call(_rename, directory, directory + _MOVED_SUFFIX)
        await self._check_unused(name, directory + _MOVED_SUFFIX if replaced else directory)
        change = replace(change, kind=ChangeKind.MOVE_IN)
        await call(records.write_change, self._pool, change)
        await self._finish_move_in(change)

    async def move_out(self, volume: Volume) -> None:
        """Convert a pooled volume, and remove its snapshots."""
        name, directory = volume.name, await self.locate(volume.name)
        await self._check_unused(name, directory)
        await self.check_space_in_engine([volume])
        old = await call(btrfs.read_subvolume, self._pool.get_subvolume(name))
        assert old is not None
        change = Change(ChangeKind.MOVE_OUT, name, dict(volume.labels), old_uuid=old.uuid)
        await call(records.write_change, self._pool, change)
        await self._engine.ensure(name + _TEMPORARY_SUFFIX, _TEMPORARY_LABELS, is_pooled=False)
        copy = new_staging_path(await self.locate(name + _TEMPORARY_SUFFIX))
        change = replace(change, plain_directory=copy)
        await call(records.write_change, self._pool, change)
        await copy_directory(directory, copy)
        await self._check_unused(name, directory)
        change = replace(change, plain_inode=(await call(os.stat, copy)).st_ino)
        await call(records.write_change, self._pool, change)
        await run_to_end(self._engine.remove_pooled(name))
        await self._finish_move_out(change)

    async def recover(self, change: Change) -> None:
        """Undo or finish an interrupted conversion."""
        if change.kind is ChangeKind.MOVE_IN:
            await self._finish_move_in(change)
        elif change.kind is ChangeKind.COPY_IN:
            moved = change.plain_directory + _MOVED_SUFFIX
            is_moved = await call(strict_path.exists, moved)
            if change.plain_directory and is_moved:
                await call(_rename, moved, change.plain_directory)
            await self._pool.discard(self._replacements.get_incoming(change.name))
            await call(records.remove_change, self._pool, change.name)
        elif self._engine.is_pooled(await self._runtime.find_volume(change.name)):
            await self._undo_move_out(change)
        else:
            await self._finish_move_out(change)

    async def _finish_move_in(self, change: Change) -> None:
        volume = await self._runtime.find_volume(change.name)
        if volume is not None and find_in_place_directory(volume):
            await self._engine.remove(change.name)
        elif change.plain_directory and not self._engine.is_pooled(volume):
            moved = change.plain_directory + _MOVED_SUFFIX
            if self._live is not None:
                await call(_set_aside, moved, await self._locate_replaced_data())
                self.has_replaced_data = True
            await remove_directory(moved)
            # One with files was created after an interruption; `finish` reports it.
            if volume is not None and not await call(_has_files, change.plain_directory):
                await self._engine.remove(change.name)
        await self._replacements.finish(change)

    async def _finish_move_out(self, change: Change) -> None:
        name = change.name
        await self._engine.ensure(name, change.labels, is_pooled=False)
        directory = await self.locate(name)
        if change.plain_inode and await call(strict_path.exists, change.plain_directory):
            await self._engine.check_not_mounted(name, directory)
            await self._check_empty(name, directory)
            await call(_rename, change.plain_directory, directory)
        elif await call(strict_path.exists, self._pool.get_subvolume(name)) and not (
            await call(_has_files, directory)
            and (await call(os.stat, directory)).st_ino == change.plain_inode
        ):  # the copy is incomplete, or a user has pruned it
            await self._check_empty(name, directory)
            await self._engine.remove(name)
            await self._engine.ensure(name, change.labels, is_pooled=True)
            await self._undo_move_out(change)
            return
        await call(btrfs.sync, Path(directory))
        await self._engine.remove(name + _TEMPORARY_SUFFIX)
        await self._replacements.finish(Change(ChangeKind.REMOVE, name, old_uuid=change.old_uuid))

    async def _undo_move_out(self, change: Change) -> None:
        # First, so that a partly removed copy is never taken for a complete one.
        await call(records.write_change, self._pool, replace(change, plain_inode=0))
        if change.plain_directory:
            await remove_directory(change.plain_directory)
        await self._engine.remove(change.name + _TEMPORARY_SUFFIX)
        await call(records.remove_change, self._pool, change.name)

    async def _measure(self, volumes: list[Volume]) -> int:
        directories = [await self.locate(volume.name) for volume in volumes]
        return sum([await measure_directory(directory) for directory in directories])

    async def _check_empty(self, name: str, directory: str) -> None:
        if await call(_has_files, directory):
            raise FailedPrecondition(
                f"a container has written to volume {name} while its data was being moved",
                hint="save its files if you need them, then run "
                f"`docker rm dray-keep-{name}; docker volume rm {name}`",
            )

    async def _check_unused(self, name: str, directory: str) -> None:
        await self._runtime.make_way(name)  # while the engine can still mount the volume
        await self._engine.check_not_mounted(name, directory)
        for volume in (await self._runtime.list_storage(with_sizes=False)).volumes:
            if volume.name == name and volume.users:
                raise FailedPrecondition(
                    f"{', '.join(volume.users)} uses volume {name}",
                    retryable=True,
                    hint="remove that container first, even if it has stopped",
                )


def _rename(source: str, target: str) -> None:
    os.rename(source, target)
    btrfs.sync_directory(Path(target).parent)


def _set_aside(directory: str, parent: Path) -> None:
    """Move a directory into another one, unless that is on another file system or has no space."""
    try:
        parent.mkdir(0o700, exist_ok=True)
        os.rename(directory, parent / secrets.token_hex(8))
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.ENOSPC, errno.ENOENT):
            raise


def _has_files(directory: str) -> bool:
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
        return any(True for _ in entries)
    return False
