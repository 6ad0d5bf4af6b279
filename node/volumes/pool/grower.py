"""Runs the process that grows a pool's file, also while the node daemon is down or busy.

It runs as `python -m dray.node.volumes.pool.grower FILE MOUNT_POINT [SIZE_BYTES_MAX]`, and holds
the lock of a file beside the pool's. It exits when that file is removed or the pool is unmounted.
It also keeps the order in which a hypervisor freezes the pool and its disk.
It imports everything at its start, so an upgrade does not affect it. All functions block.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import shutil
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from dray.errors import DrayError
from dray.machine.disk_space import free_bytes_min
from dray.node.guard.process import daemonize
from dray.node.system.systemd import start_detached
from dray.node.volumes.pool import btrfs, freeze_order, image
from dray.utils.polling import poll_blocking

SYSTEMD_SCOPE_DESCRIPTION: Final = "dray: grows the storage pool, even if the node daemon is down"
WRITE_BYTES_PER_S_MAX: Final = 8 * 1024**3  # at this rate, the free space lasts to the next poll
POLL_INTERVAL_MIN_S: Final = 0.1
POLL_INTERVAL_MAX_S: Final = 0.5
STOP_TIMEOUT_S: Final = 10.0
_STOP_POLL_INTERVAL_S: Final = 0.02
_NICENESS: Final = -10  # it must keep up with writers that take all cores

_MIB: Final = 1024**2
RESERVE_BYTES_MIN: Final = 64 * _MIB  # for containers; snapshots and replicas leave it free
RESERVE_BYTES_MAX: Final = 2048 * _MIB
HEADROOM_BYTES_MIN: Final = 512 * _MIB  # with less free space the file grows
HEADROOM_BYTES_MAX: Final = 8192 * _MIB
UNALLOCATED_BYTES_MIN: Final = 256 * _MIB  # a chunk of metadata, which cannot use those of data
STEP_BYTES: Final = 16 * _MIB


def start(file: Path, mount_point: Path, size_bytes_max: int | None) -> bool:
    """Start a process in place of any other; return whether that succeeded."""
    _get_lock_path(file).unlink(missing_ok=True)
    limit = () if size_bytes_max is None else (str(size_bytes_max),)
    module = "dray.node.volumes.pool.grower"
    command = (sys.executable, "-P", "-m", module, str(file), str(mount_point), *limit)
    return start_detached(command, "dray-pool", SYSTEMD_SCOPE_DESCRIPTION)


def is_running(file: Path) -> bool:
    """Return whether a process grows a pool's file."""
    with contextlib.suppress(FileNotFoundError), _get_lock_path(file).open("rb") as lock:
        return _is_locked(lock)
    return False


def stop(file: Path) -> None:
    """Have the process exit, and wait for that: its polls would keep the pool from unmounting."""
    with contextlib.suppress(FileNotFoundError), _get_lock_path(file).open("rb") as lock:
        _get_lock_path(file).unlink()
        for _ in poll_blocking(_STOP_POLL_INTERVAL_S, STOP_TIMEOUT_S):
            if not _is_locked(lock):
                return


def _get_lock_path(file: Path) -> Path:
    return file.with_name("grower.lock")


def _is_locked(lock: IO[bytes]) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def main(file: Path, mount_point: Path, size_bytes_max: int | None) -> None:
    """Daemonize, and keep the pool's headroom and its place among the mounts."""
    lock = os.open(_get_lock_path(file), os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)
    daemonize()
    with contextlib.suppress(OSError):  # not permitted everywhere; it works without
        os.setpriority(os.PRIO_PROCESS, 0, _NICENESS)
    mount_changes, has_new_mounts = select.poll(), True
    mount_changes.register(os.open("/proc/self/mountinfo", os.O_RDONLY), select.POLLPRI)
    while os.fstat(lock).st_nlink and os.path.ismount(mount_point):
        with contextlib.suppress(OSError):  # the next pass retries
            if has_new_mounts:
                freeze_order.keep_pool_last(file, mount_point)
            has_new_mounts = False
        interval_s = POLL_INTERVAL_MAX_S
        with contextlib.suppress(OSError, DrayError):  # the daemon meets it too, and reports it
            interval_s = grow(file, mount_point, size_bytes_max).free_bytes / WRITE_BYTES_PER_S_MAX
        time.sleep(POLL_INTERVAL_MIN_S)
        remaining_s = max(min(interval_s, POLL_INTERVAL_MAX_S) - POLL_INTERVAL_MIN_S, 0.0)
        has_new_mounts |= bool(mount_changes.poll(remaining_s * 1000))
    freeze_order.remove_extra_mount(mount_point)  # an earlier release would not


# ---- growth --------------------------------------------------------------------------------------
# Decides how large a pool's file should be, and grows it. The file is preallocated, never sparse:
# on a full disk, a write into a hole would fail below btrfs, which then aborts its transaction and
# makes every volume read-only. So it grows ahead of its writers. Growth never shrinks the file, so
# several processes may do it at once.


@dataclass(frozen=True, slots=True)
class Space:
    """The space of a pool.

    Attributes:
        total_bytes: The size of its file system.
        free_bytes: What data can still take.
        unallocated_bytes: What btrfs has set aside neither for data nor for metadata.
        limit_bytes: The size that it may grow to.
    """

    total_bytes: int
    free_bytes: int
    unallocated_bytes: int
    limit_bytes: int

    @property
    def available_bytes(self) -> int:
        """What data can take if the pool grows to its limit."""
        return self.free_bytes + max(self.limit_bytes - self.total_bytes, 0)


def find_reserve_bytes(total_bytes: int) -> int:
    """Return the free space of a pool that is meant for its containers alone."""
    return min(max(total_bytes // 10, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX)


def plan_size(space: Space, data_bytes: int = 0) -> int:
    """Return the size at which a pool has its headroom after taking that much data.

    The headroom is all that writers have while no process grows the pool. It is a tenth of the
    available space or a quarter of the pool, but leaves half of that space to the disk's others.
    """
    available_bytes = space.available_bytes - data_bytes
    headroom_bytes = max(available_bytes // 10, min(space.total_bytes // 4, available_bytes // 2))
    headroom_bytes = min(max(headroom_bytes, HEADROOM_BYTES_MIN), HEADROOM_BYTES_MAX)
    missing_bytes = max(
        headroom_bytes + data_bytes - space.free_bytes,
        UNALLOCATED_BYTES_MIN - space.unallocated_bytes,
    )
    if missing_bytes <= 0:
        return space.total_bytes
    wanted_bytes = space.total_bytes + missing_bytes + max(headroom_bytes // 4, HEADROOM_BYTES_MIN)
    return max(min(wanted_bytes, space.limit_bytes) // STEP_BYTES * STEP_BYTES, space.total_bytes)


def find_size_limit(file: Path, size_bytes_max: int | None) -> int:
    """Return the size that the setting and the outer disk allow a pool's file. Blocks."""
    # In this order, growth by another process in between can only lower the result.
    size_bytes, disk = file.stat().st_size, shutil.disk_usage(file.parent)
    spare_bytes = disk.free - free_bytes_min(disk.total)
    if size_bytes_max is None:  # stays clear of the point at which the node takes no more tasks
        allowed_bytes = size_bytes + spare_bytes - free_bytes_min(disk.total)
    else:
        allowed_bytes = min(size_bytes_max, size_bytes + spare_bytes)
    return max(allowed_bytes // STEP_BYTES * STEP_BYTES, size_bytes)


def grow(file: Path, mount_point: Path, size_bytes_max: int | None, data_bytes: int = 0) -> Space:
    """Grow a mounted pool as `plan_size` says, and return its space afterwards. Blocks.

    Raises:
        OSError: The disk has filled up meanwhile, or failed.
        FailedPrecondition: Another file system is mounted there.
    """

    def measure() -> Space:
        total_bytes, free_bytes = btrfs.measure_space(mount_point)
        unallocated_bytes = total_bytes - btrfs.measure_chunks(mount_point)
        limit_bytes = find_size_limit(file, size_bytes_max)
        return Space(total_bytes, free_bytes, unallocated_bytes, limit_bytes)

    space = measure()
    size_bytes = plan_size(space, data_bytes)
    if size_bytes - space.total_bytes < STEP_BYTES:
        return space
    image.allocate(file, space.total_bytes, size_bytes)
    image.expand(file, mount_point)
    return measure()


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]) if sys.argv[3:] else None)
