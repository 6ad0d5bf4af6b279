"""Creates, mounts and sizes a node's storage pool.

volumes/NAME/data              the files of a volume; NAME is a subvolume
owners/NAME                    its project, key and lineage
snapshots/NAME/ID/subvolume    a read-only snapshot, with its record beside it
incoming/NAME                  the subvolume that a recorded change will put in place
scratch                        a subvolume for the temporary copies of backups
staging/RANDOM                 unfinished or discarded; removed unless it is in use
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import secrets
import weakref
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, ResourceExhausted
from dray.node.volumes.pool import btrfs, freeze_order, grower, image, sizing
from dray.node.volumes.pool.blocking import FULL_HINT, call, find_program, run_helper
from dray.utils import strict_path
from dray.utils.atomic_files import link_file

POOL_DIRECTORY: Final = "pool"  # in the data directory
SNAPSHOT_RECORD: Final = "record.json"
ENGINE_DIRECTORY: Final = "dray-pool"  # in the engine's data directory, if that is another disk
_MIB: Final = 1024**2
INITIAL_BYTES: Final = 1024 * _MIB
SIZE_BYTES_MIN: Final = 256 * _MIB
FREE_BYTES_MIN: Final = _MIB  # btrfs shows less if it has no space for metadata
WARNING_RESERVES: Final = 2  # with less space than so many reserves, users are warned
WARNING_END_RESERVES: Final = 2.5  # so that snapshots which come and go do not toggle it
POLL_INTERVAL_S: Final = 1.0
RETRY_INTERVAL_S: Final = 5.0
GROWER_RETRY_INTERVAL_S: Final = 30.0
_SUBVOLUME_INODE: Final = 256
_DIRECTORIES: Final = ("owners", "snapshots", "incoming", "staging", "volumes")


@dataclass(frozen=True, slots=True)
class Shortage:
    """The space of a pool that is below its reserve, even if it grows to its limit."""

    available_bytes: int
    reserve_bytes: int


class Pool:
    """A node's pool: a directory on btrfs that it is given, or a file that it mounts.

    Attributes:
        directory: Holds the file or a link to it, its mount point, and the records of changes.
        root: The pool's top directory. Valid after `exists`.
        log: The daemon's log.
        readers: How many sends read each snapshot.
        has_unfinished_changes: Set when a change of a volume may have been interrupted.
        has_tried_opening: Set once `run` has mounted the pool, or failed to.
        space_warning: Says that the pool will soon be full, and cannot grow; empty: it will not.
        shortage: As of the last `ensure_space`; None: it has its reserve.
    """

    def __init__(
        self, directory: Path, given: Path | None, size_bytes: int | None, log: Logger
    ) -> None:
        """Store the settings; `size_bytes` limits the file."""
        self.directory = directory.absolute()
        self.root = self.directory / "mount"
        self.log = log
        self.readers: Counter[Path] = Counter()
        self.has_unfinished_changes = asyncio.Event()
        self.has_tried_opening = asyncio.Event()
        self.space_warning = ""
        self.shortage: Shortage | None = None
        self._returnable_bytes = 0
        self._grower_due_at_s: float | None = None  # None: this daemon has started none
        self._given = given.absolute() if given else None
        self._size_bytes_max = size_bytes
        self._image = self.directory / "pool.img"
        self._lock = asyncio.Lock()  # for creating, mounting and growing
        self._is_open = False
        self._was_opened = asyncio.Event()
        self._staging_in_use: set[Path] = set()
        self._has_leftovers = True
        self._volume_locks: weakref.WeakValueDictionary[str, asyncio.Lock] = (
            weakref.WeakValueDictionary()
        )

    @property
    def is_in_file(self) -> bool:
        """Whether the pool is a file in `directory`. Valid after `exists`."""
        return self.root != self._given

    @property
    def is_open(self) -> bool:
        """Whether it has been made ready for use."""
        return self._is_open

    def locate_disk(self) -> Path:
        """Return a directory of the file system that holds the pool. Blocks."""
        return self._image.resolve().parent if self.is_in_file else self.root

    def get_subvolume(self, name: str) -> Path:
        """Return the path of a volume's writable copy."""
        return self.root / "volumes" / name

    def get_data_directory(self, name: str) -> Path:
        """Return the directory that containers mount. The fence depends on the end of this path."""
        return self.get_subvolume(name) / "data"

    def get_volume_lock(self, name: str) -> asyncio.Lock:
        """Return the lock that is held while a volume is created, replaced or removed."""
        return self._volume_locks.setdefault(name, asyncio.Lock())

    async def run(self) -> None:
        """Mount an existing pool, then keep free space in it, until cancelled."""
        problem = ""
        while True:
            try:
                try:
                    is_open = await self.open()
                finally:
                    self.has_tried_opening.set()
                if not is_open:
                    await self._was_opened.wait()
                await self._ensure_grower()
                await self._sweep()
                await self.ensure_space()
            except DrayError as error:
                if error.message != problem:
                    self.log.warning("storage pool has a problem", error=str(error))
                problem = error.message
                await asyncio.sleep(RETRY_INTERVAL_S)
                continue
            problem = ""
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _ensure_grower(self) -> None:
        """Keep the growing process running; one of an earlier daemon may have other settings."""
        now_s, due_at_s = asyncio.get_running_loop().time(), self._grower_due_at_s
        if not self.is_in_file or (
            due_at_s is not None
            and (now_s < due_at_s or await call(grower.is_running, self._image))
        ):
            return
        self._grower_due_at_s = now_s
        if not await call(grower.start, self._image, self.root, self._size_bytes_max):
            self._grower_due_at_s = now_s + GROWER_RETRY_INTERVAL_S
            self.log.warning("storage pool grows only while this daemon runs")

    async def exists(self) -> bool:
        """Return whether the node has a pool or is given one, mounted or not."""
        if self._is_open or await call(strict_path.exists, self._image):
            return True  # a file takes precedence: Docker volumes refer to its mount point
        self.root = self._given or self.root
        return self._given is not None

    async def open(self) -> bool:
        """Make an existing pool ready for use; return whether there is one.

        Raises:
            DrayError: It cannot be mounted.
        """
        if self._is_open and await call(strict_path.isdir, self.root / "volumes"):
            return True
        if not await self.exists():
            return False
        async with self._lock:
            if not await call(self._mount):
                return False
        if self._given and self.is_in_file:
            self.log.warning(
                "--pool is ignored while the pool's file exists", file=str(self._image)
            )
        self._is_open = True
        self._was_opened.set()
        return True

    async def create(self, data_bytes: int = 0, engine_root: str = "") -> None:
        """Open the pool, after creating a missing one with space for that much data.

        It lies on the disk of `engine_root`, like plain volumes, unless `directory` has its own.

        Raises:
            DrayError: This node can have no pool.
        """
        await call(find_program, "btrfs")
        if await self.open():
            return
        async with self._lock:
            if not await self.exists():
                file = await call(self._choose_file, engine_root)
                await self._create_image(file, INITIAL_BYTES + 2 * data_bytes)
            await call(self._make_directories)
        await self.open()

    async def close(self) -> None:
        """Unmount the pool's file. A daemon that stops does not: containers still need it."""
        async with self._lock:
            self._is_open = False
            self._was_opened.clear()
            await call(grower.stop, self._image)
            await call(freeze_order.remove_extra_mount, self.directory / "mount")
            await call(image.unmount, self.directory / "mount")

    def remove_linked_file(self) -> None:
        """Delete a closed pool's file if it would outlast `directory`. Blocks."""
        if (
            self._image.is_symlink()
            and (file := self._image.resolve()).parent.name == ENGINE_DIRECTORY
        ):
            file.unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # it has the file of an earlier pool
                file.parent.rmdir()

    async def ensure_space(self, data_bytes: int = 0, *, reserve_share: float = 1.0) -> int:
        """Grow the pool if new data would leave it short of space; return its free bytes.

        Args:
            reserve_share: How much of the reserve must stay free.

        Raises:
            ResourceExhausted: The data would take the space that is reserved for containers.
        """
        async with self._lock:
            total_bytes, free_bytes = await call(btrfs.measure_space, self.root)
            available_bytes = free_bytes
            if self.is_in_file:
                with contextlib.suppress(ResourceExhausted):  # what is left may suffice
                    space = await call(
                        sizing.grow, self._image, self.root, self._size_bytes_max, data_bytes
                    )
                    total_bytes, free_bytes = space.total_bytes, space.free_bytes
                    available_bytes = space.available_bytes
                    self._returnable_bytes = space.returnable_bytes
        reserve_bytes = sizing.find_reserve_bytes(total_bytes)
        is_short = available_bytes < reserve_bytes
        self.shortage = Shortage(available_bytes, reserve_bytes) if is_short else None
        self._warn_of_space(available_bytes, reserve_bytes)
        if free_bytes - data_bytes < max(reserve_bytes * reserve_share, FREE_BYTES_MIN):
            state = f"has no space for {data_bytes // _MIB} MiB" if data_bytes else "is nearly full"
            raise ResourceExhausted(
                f"the storage pool of {total_bytes // _MIB} MiB {state}, and cannot grow",
                hint=FULL_HINT,
            )
        return free_bytes

    async def measure_returnable(self, directory: str) -> int:
        """Return the bytes that the pool gives back while a directory's disk fills up."""
        is_resized = self._is_open and await call(grower.is_running, self._image)
        if not is_resized or not await call(_is_on_same_disk, self._image, Path(directory)):
            return 0
        space = await call(sizing.measure, self._image, self.root, self._size_bytes_max)
        return space.returnable_bytes

    def find_last_returnable(self, directory: str) -> int:
        """Like `measure_returnable`, as of the last `ensure_space`. It blocks only on the disk."""
        with contextlib.suppress(OSError):  # the file or the directory has gone
            if self._returnable_bytes and _is_on_same_disk(self._image, Path(directory)):
                return self._returnable_bytes
        return 0

    def _warn_of_space(self, available_bytes: int, reserve_bytes: int) -> None:
        reserves = WARNING_END_RESERVES if self.space_warning else WARNING_RESERVES
        is_low = available_bytes < reserves * reserve_bytes
        if is_low and not self.space_warning:
            self.log.warning("storage pool is running out of space", size_bytes=available_bytes)
        self.space_warning = f"is running out of space: {FULL_HINT}" if is_low else ""

    @contextlib.asynccontextmanager
    async def stage(self) -> AsyncIterator[Path]:
        """Give an empty directory, which is removed with its subvolumes unless it was renamed."""
        path = self.root / "staging" / secrets.token_hex(8)
        self._staging_in_use.add(path)
        try:
            await call(path.mkdir)
            yield path
        finally:
            try:
                await call(_remove_staging, path)
            except DrayError:  # such as a snapshot that is still being sent
                self._has_leftovers = True
            finally:
                self._staging_in_use.discard(path)

    async def discard(self, path: Path) -> None:
        """Remove a writable subvolume, or a directory with subvolumes, in one durable step."""
        if await call(strict_path.exists, path):
            async with self.stage() as staging:
                await call(path.rename, staging / "discarded")
                await call(btrfs.sync_directory, path.parent)

    async def discard_snapshot(self, directory: Path) -> None:
        """Remove a snapshot's directory, also from a full pool. A power cut may bring it back."""
        try:
            await call(_remove_snapshot, directory)
        except DrayError:
            self._has_leftovers = True
            raise

    async def _sweep(self) -> None:
        if not self._has_leftovers:
            return
        self._has_leftovers = False
        for path in await call(_list_leftovers, self.root):
            if path not in self._staging_in_use:
                try:
                    await call(_remove_staging, path)
                except DrayError:  # the next sweep retries
                    self._has_leftovers = True

    def _mount(self) -> bool:
        if not self.is_in_file:
            if not btrfs.is_btrfs(self.root):
                raise FailedPrecondition(
                    f"the storage pool {self.root} is not a directory on btrfs",
                    hint="mount its file system, or correct the node's --pool",
                )
            return strict_path.isdir(self.root / "volumes")
        if not os.path.ismount(self.root):
            image.mount(self._image, self.root)
            with contextlib.suppress(OSError):  # a backup's own clean-up may run before the mount
                (self.root / "scratch").rename(self.root / "staging" / secrets.token_hex(8))
        with log_failure(self.log, "interrupted pool growth not finished", OSError):
            sizing.finish_growth(self._image, self.root)
        self._make_directories()
        return True

    def _make_directories(self) -> None:
        if self.is_in_file and not os.path.ismount(self.root):
            return
        if not strict_path.exists(self.root / "scratch"):
            btrfs.create_subvolume(self.root / "scratch")
        for name in _DIRECTORIES:
            (self.root / name).mkdir(0o700, exist_ok=True)

    def _choose_file(self, engine_root: str) -> Path:
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        if (
            not strict_path.isdir(engine_root)
            or os.path.ismount(self.directory)
            or _is_on_same_disk(self.directory, Path(engine_root))
        ):
            return self._image
        # A new name, since a file whose link was lost may have the only copy of its volumes.
        return Path(engine_root, ENGINE_DIRECTORY, f"{secrets.token_hex(4)}-{self._image.name}")

    async def _create_image(self, file: Path, wanted_bytes: int) -> None:
        """Create the file under another name, so that only one that can be mounted counts."""
        partial = file.with_name(f"new-{self._image.name}")
        await call(image.unmount, self.root)
        await call(image.create_file, partial)
        try:
            limit_bytes = await call(sizing.find_size_limit, partial, self._size_bytes_max)
            size_bytes = min(wanted_bytes // sizing.STEP_BYTES * sizing.STEP_BYTES, limit_bytes)
            if size_bytes < SIZE_BYTES_MIN:
                raise ResourceExhausted(
                    f"there is no space for a storage pool of {SIZE_BYTES_MIN // _MIB} MiB in "
                    f"{file.parent}",
                    hint="free disk space on the node, or set its --pool-size",
                )
            await call(os.truncate, partial, size_bytes)
            # A second copy of the metadata in the same file would slow down every commit.
            # Each commit rewrites whole nodes of its trees, so they are as small as possible.
            layout = ("-m", "single", "--nodesize", str(resource.getpagesize()))
            async with run_helper("mkfs.btrfs", "-q", "-K", *layout, str(partial)):
                pass
            await call(image.allocate, partial, 0, size_bytes)
            await call(image.mount, partial, self.root)
            try:
                with log_failure(self.log, "pool metadata not enlarged", DrayError):
                    await _enlarge_metadata(self.root)
            finally:
                await call(image.unmount, self.root)
            await call(partial.rename, file)
            if file != self._image:
                await call(btrfs.sync, file.parent)
                await call(link_file, self._image, file)
            await call(btrfs.sync_directory, self.directory)
            await call(btrfs.sync_directory, self.directory.parent)
        finally:
            await call(partial.unlink, missing_ok=True)
        self.log.info("storage pool created", file=str(file), size_bytes=size_bytes)


async def _enlarge_metadata(root: Path) -> None:
    """Move a new pool's metadata to a chunk of the usual size: a tenth, and at most 1 GiB.

    `mkfs.btrfs` gives it 8 MiB, most of which the kernel reserves. If data takes all other chunks
    first, no file can be created although space is free.
    """
    system_filter = ("--force", "-sprofiles=dup")  # matches nothing, so the system chunk stays
    async with run_helper("btrfs", "-q", "balance", "start", "-m", *system_filter, str(root)):
        pass


def _is_on_same_disk(one: Path, other: Path) -> bool:
    return one.stat().st_dev == other.stat().st_dev


def _list_leftovers(root: Path) -> list[Path]:
    leftovers = list((root / "staging").iterdir())
    for snapshot in strict_path.glob(root, "snapshots/*/*"):
        with contextlib.suppress(DrayError):  # an unreadable snapshot may be the only copy
            if not strict_path.exists(snapshot / SNAPSHOT_RECORD):
                leftovers.append(snapshot)
    return leftovers


def _remove_snapshot(directory: Path) -> None:
    """Only delete: btrfs keeps space for that, but not for a rename."""
    (directory / SNAPSHOT_RECORD).unlink(missing_ok=True)  # from here on it does not count
    _remove_staging(directory)


def _remove_staging(path: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        if path.is_symlink() or not strict_path.isdir(path):
            path.unlink()
        elif path.stat().st_ino == _SUBVOLUME_INODE:
            btrfs.delete_subvolume(path)
        else:
            for child in list(path.iterdir()):
                _remove_staging(child)
            path.rmdir()
