"""Decides how large a pool's file should be, and resizes it.

The file is preallocated, never sparse: on a full disk, a write into a hole would fail below btrfs,
which then aborts its transaction and makes every volume read-only. Programs see only the space in
the file, so it takes a good half of what its disk can spare, and follows that in both directions.

Several processes may grow it at once. One that shrinks it excludes them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.machine.disk_space import free_bytes_min
from dray.node.volumes.pool import btrfs, image

_MIB: Final = 1024**2
_STAT_BLOCK_BYTES: Final = 512
RESERVE_BYTES_MIN: Final = 64 * _MIB  # for containers; snapshots and replicas leave it free
RESERVE_BYTES_MAX: Final = 2048 * _MIB
HEADROOM_BYTES_MIN: Final = 512 * _MIB  # with less free space the file grows, and never shrinks
HEADROOM_RESERVES_MIN: Final = 1.25  # likewise
COSTLY_HEADROOM_BYTES_MAX: Final = 8192 * _MIB
SLACK_BYTES_MIN: Final = 256 * _MIB  # beyond the headroom, so that it is not resized all the time
SLACK_SHARE: Final = 0.1  # of the headroom
USED_SHARE_EXCESS_MAX: Final = 0.1  # by which it may look fuller than a plain disk would
UNALLOCATED_BYTES_MIN: Final = 256 * _MIB  # a chunk of metadata, which cannot use those of data
SHRINK_BYTES_MAX: Final = 1024 * _MIB  # at once: it cannot grow while btrfs moves that much
STEP_BYTES: Final = 16 * _MIB


@dataclass(frozen=True, slots=True)
class Space:
    """The space of a pool.

    Attributes:
        total_bytes: The size of its file system.
        free_bytes: What data can still take.
        unallocated_bytes: What btrfs has set aside neither for data nor for metadata.
        limit_bytes: The size that it may have; less than it has if its disk is short of space.
        is_costly: Its free space costs memory or time, so it keeps only what writers need.
        hole_bytes: The part of its file that takes no disk space. ZFS reserves none.
    """

    total_bytes: int
    free_bytes: int
    unallocated_bytes: int
    limit_bytes: int
    is_costly: bool = False
    hole_bytes: int = 0

    @property
    def available_bytes(self) -> int:
        """What data can take if the pool grows to its limit."""
        return self.free_bytes + max(self.limit_bytes - self.total_bytes, 0)

    @property
    def returnable_bytes(self) -> int:
        """What it gives back to a disk that needs it; cutting off a hole frees nothing."""
        return max(self.surplus_bytes - self.hole_bytes, 0)

    @property
    def surplus_bytes(self) -> int:
        """By how much it can shrink."""
        headroom_bytes = _find_headroom_min(self.total_bytes)
        unused_bytes = self.unallocated_bytes - 2 * UNALLOCATED_BYTES_MIN
        return max(min(self.free_bytes - headroom_bytes, unused_bytes), 0)


def find_reserve_bytes(total_bytes: int) -> int:
    """Return the free space of a pool that is meant for its containers alone."""
    return min(max(total_bytes // 10, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX)


def _find_headroom_min(total_bytes: int) -> int:
    return max(HEADROOM_BYTES_MIN, int(find_reserve_bytes(total_bytes) * HEADROOM_RESERVES_MIN))


def _choose_size(space: Space, data_bytes: int) -> tuple[int, int]:
    """Return the least size that has the headroom after that much new data, and the slack."""
    used_bytes = space.total_bytes - space.free_bytes + data_bytes
    used_share_max = used_bytes / max(space.limit_bytes, 1) + USED_SHARE_EXCESS_MAX
    spare_bytes = space.limit_bytes - used_bytes
    if space.is_costly:
        headroom_bytes = min(spare_bytes // 10, COSTLY_HEADROOM_BYTES_MAX)
    else:
        headroom_bytes = max(spare_bytes // 2, int(used_bytes / used_share_max) - used_bytes)
    headroom_bytes = max(headroom_bytes, _find_headroom_min(space.total_bytes))
    return used_bytes + headroom_bytes, max(int(headroom_bytes * SLACK_SHARE), SLACK_BYTES_MIN)


def plan_growth(space: Space, data_bytes: int = 0) -> int:
    """Return the size to which a pool grows for that much new data; its own if it has enough."""
    size_bytes, slack_bytes = _choose_size(space, data_bytes)
    size_bytes = max(
        size_bytes, space.total_bytes + UNALLOCATED_BYTES_MIN - space.unallocated_bytes
    )
    if size_bytes <= space.total_bytes:
        return space.total_bytes
    size_bytes = min(size_bytes + slack_bytes, space.limit_bytes)
    return max(size_bytes // STEP_BYTES * STEP_BYTES, space.total_bytes)


def plan_shrinking(space: Space) -> int:
    """Return the size to which a pool shrinks next; its own if it has nothing to return."""
    size_bytes, slack_bytes = _choose_size(space, 0)
    if space.total_bytes <= min(size_bytes + 2 * slack_bytes, space.limit_bytes):
        return space.total_bytes
    surplus_bytes = space.total_bytes - min(size_bytes + slack_bytes, space.limit_bytes)
    surplus_bytes = min(surplus_bytes, space.surplus_bytes, SHRINK_BYTES_MAX)
    return space.total_bytes - surplus_bytes // STEP_BYTES * STEP_BYTES


def find_size_limit(file: Path, size_bytes_max: int | None) -> int:
    """Return the size that the setting and the outer disk allow a pool's file. Blocks."""
    # In this order, growth by another process in between can only lower the result.
    size_bytes, disk = file.stat().st_size, shutil.disk_usage(file)
    spare_bytes = disk.free - free_bytes_min(disk.total)
    if size_bytes_max is None:  # stays clear of the point at which the node takes no more tasks
        allowed_bytes = size_bytes + spare_bytes - free_bytes_min(disk.total)
    else:
        allowed_bytes = min(size_bytes_max, size_bytes + spare_bytes)
    return max(allowed_bytes // STEP_BYTES * STEP_BYTES, 0)


def measure(file: Path, mount_point: Path, size_bytes_max: int | None) -> Space:
    """Return the space of a mounted pool. Blocks."""
    total_bytes, free_bytes = btrfs.measure_space(mount_point)
    unallocated_bytes = total_bytes - btrfs.measure_chunks(mount_point)
    limit_bytes, is_costly = find_size_limit(file, size_bytes_max), image.is_allocation_costly(file)
    status = file.stat()
    hole_bytes = max(status.st_size - status.st_blocks * _STAT_BLOCK_BYTES, 0)
    return Space(total_bytes, free_bytes, unallocated_bytes, limit_bytes, is_costly, hole_bytes)


def grow(file: Path, mount_point: Path, size_bytes_max: int | None, data_bytes: int = 0) -> Space:
    """Grow a mounted pool as `plan_growth` says, and return its space afterwards. Blocks.

    A pool that is being shrunk has space to spare, so only new data waits for that.

    Raises:
        OSError: The disk has filled up meanwhile, or failed.
        FailedPrecondition: Another file system is mounted there.
    """
    operation = fcntl.LOCK_SH if data_bytes else fcntl.LOCK_SH | fcntl.LOCK_NB
    with contextlib.suppress(BlockingIOError), _lock(file, operation):
        space = measure(file, mount_point, size_bytes_max)
        size_bytes = plan_growth(space, data_bytes)
        if size_bytes - space.total_bytes < STEP_BYTES:
            return space
        image.allocate(file, space.total_bytes, size_bytes)
        image.expand(file, mount_point)
        return measure(file, mount_point, size_bytes_max)
    return measure(file, mount_point, size_bytes_max)


def finish_growth(file: Path, mount_point: Path) -> None:
    """Let a mounted pool use its whole file, unless it is being shrunk. Blocks."""
    with contextlib.suppress(BlockingIOError), _lock(file, fcntl.LOCK_SH | fcntl.LOCK_NB):
        image.expand(file, mount_point)


def shrink(file: Path, mount_point: Path, size_bytes_max: int | None) -> None:
    """Shrink a mounted pool as `plan_shrinking` says. Blocks.

    Raises:
        OSError: Its data does not fit, or the disk failed. The pool is intact.
        FailedPrecondition: Another file system is mounted there.
    """
    with _lock(file, fcntl.LOCK_EX):
        space = measure(file, mount_point, size_bytes_max)
        if (size_bytes := plan_shrinking(space)) < space.total_bytes:
            image.shrink(file, mount_point, size_bytes)


@contextlib.contextmanager
def _lock(file: Path, operation: int) -> Iterator[None]:
    """Lock the file's directory: the file itself is locked by its loop device."""
    descriptor = os.open(file.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, operation)
        yield
    finally:
        os.close(descriptor)
