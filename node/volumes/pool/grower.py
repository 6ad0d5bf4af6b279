"""Runs the process that resizes a pool's file, also while the node daemon is down or busy.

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
import sys
import time
from pathlib import Path
from typing import IO, Final

from dray.errors import DrayError
from dray.node.guard.process import daemonize
from dray.node.system.systemd import start_detached
from dray.node.volumes.pool import freeze_order, sizing
from dray.utils.polling import poll_blocking

SYSTEMD_SCOPE_DESCRIPTION: Final = "dray: grows the storage pool, even if the node daemon is down"
WRITE_BYTES_PER_S_MAX: Final = 8 * 1024**3  # at this rate, the free space lasts to the next poll
POLL_INTERVAL_MIN_S: Final = 0.1
POLL_INTERVAL_MAX_S: Final = 0.5
SHRINK_RETRY_INTERVAL_S: Final = 60.0  # a failed attempt may have moved much data
STOP_TIMEOUT_S: Final = 10.0
_STOP_POLL_INTERVAL_S: Final = 0.02
_NICENESS: Final = -10  # it must keep up with writers that take all cores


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
    mount_changes, has_new_mounts, shrink_at_s = select.poll(), True, 0.0
    mount_changes.register(os.open("/proc/self/mountinfo", os.O_RDONLY), select.POLLPRI)
    while os.fstat(lock).st_nlink and os.path.ismount(mount_point):
        with contextlib.suppress(OSError):  # the next pass retries
            if has_new_mounts:
                freeze_order.keep_pool_last(file, mount_point)
            has_new_mounts = False
        interval_s = POLL_INTERVAL_MAX_S
        with contextlib.suppress(OSError, DrayError):  # the daemon meets it too, and reports it
            space = sizing.grow(file, mount_point, size_bytes_max)
            interval_s = space.free_bytes / WRITE_BYTES_PER_S_MAX
            if sizing.plan_shrinking(space) < space.total_bytes and time.monotonic() >= shrink_at_s:
                shrink_at_s = time.monotonic() + SHRINK_RETRY_INTERVAL_S
                sizing.shrink(file, mount_point, size_bytes_max)
                shrink_at_s = interval_s = 0.0
        time.sleep(POLL_INTERVAL_MIN_S)
        remaining_s = max(min(interval_s, POLL_INTERVAL_MAX_S) - POLL_INTERVAL_MIN_S, 0.0)
        has_new_mounts |= bool(mount_changes.poll(remaining_s * 1000))
    freeze_order.remove_extra_mount(mount_point)  # it would keep the pool's file in use


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]) if sys.argv[3:] else None)
