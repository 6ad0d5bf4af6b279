"""Decides when a file's status proves that it has not changed since it was copied.

A process cannot set a file's ctime, and nearly every change updates it. The exceptions:

- Timestamps are coarse, and a write updates them before it changes the data. So a file that was
  changed shortly before a pass may change again under the same ctime.
- A write through a shared memory mapping updates it only when it makes a clean page dirty. So a
  file that is mapped when a pass begins may change at any later time. A newer mapping faults at its
  first write, which updates the ctime.
- Some file systems do not update it for such a fault either (tmpfs), or cache it (NFS, FUSE).
- A large or stalled write may go on long after it has updated the ctime. This concerns only a file
  that is open for writing when a pass begins.

Such files are compared again by the next pass.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from dataclasses import dataclass
from typing import Final

from dray.utils.polling import poll_blocking

_SETTLE_NS: Final = 1_000_000_000
_WRITE_DURATION_MAX_NS: Final = 600 * 1_000_000_000  # far beyond the kernel's timeouts for disks
_NS_PER_S: Final = 1_000_000_000
_RELIABLE_FS_TYPES: Final = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs"})
_CLOCK_REALTIME_COARSE: Final = 5  # the clock of file timestamps; `time` does not name it
_TICK_POLL_INTERVAL_S: Final = 0.0005
_TICK_TIMEOUT_S: Final = 0.1  # a tick takes at most 10 ms, unless the clock is set back


@dataclass(frozen=True, slots=True)
class PassStart:
    """The moment at which a pass began.

    Attributes:
        unix_ns: The time.
        is_final: The writers are paused, so no file may change during the pass.
        mapped_inodes: The inode numbers of shared mappings, without their devices, which /proc and
            `stat` number differently on btrfs. Empty in a final pass.
        written_inodes: Likewise, those of `list_written_inodes`; empty: they were not listed.
    """

    unix_ns: int
    is_final: bool
    mapped_inodes: frozenset[int] = frozenset()
    written_inodes: frozenset[int] = frozenset()

    def is_settled(self, status: os.stat_result, *, is_ctime_reliable: bool) -> bool:
        """Return whether any later change of a file will change its signature."""
        if stat.S_ISREG(status.st_mode) and (
            not is_ctime_reliable or status.st_ino in self.mapped_inodes
        ):
            return False
        may_be_writing = stat.S_ISREG(status.st_mode) and status.st_ino in self.written_inodes
        settle_ns = _WRITE_DURATION_MAX_NS if may_be_writing else _SETTLE_NS
        has_whole_seconds = status.st_ctime_ns % _NS_PER_S == 0
        return status.st_ctime_ns < self.unix_ns - settle_ns - has_whole_seconds * _NS_PER_S

    def has_changed_since(self, status: os.stat_result) -> bool:
        """Return whether a file was changed during the pass.

        A ctime in the future is from before the clock was set back.
        """
        return self.unix_ns < status.st_ctime_ns <= _read_unix_ns()


def begin_pass(*, is_final: bool) -> PassStart:
    """Return the start of a pass. Every change after a final pass has begun has a later ctime."""
    unix_ns = _read_unix_ns()
    if not is_final:
        return PassStart(unix_ns, is_final, _list_mapped_inodes())
    for _ in poll_blocking(_TICK_POLL_INTERVAL_S, _TICK_TIMEOUT_S):
        if time.clock_gettime_ns(_CLOCK_REALTIME_COARSE) > unix_ns:
            break
    return PassStart(unix_ns, is_final)


def compute_signature(name: str, status: os.stat_result) -> int:
    """Return 64 bits that identify one version of a directory entry, within this process."""
    return hash((name, status.st_ino, status.st_ctime_ns, status.st_mtime_ns, status.st_size))


def has_reliable_ctime(fs_type: str) -> bool:
    """Return whether a file system updates the ctime at a mapping's first write."""
    return fs_type in _RELIABLE_FS_TYPES


def list_written_inodes() -> frozenset[int]:
    """Return the files that any process has open for writing."""
    inodes = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # it has exited, or is hidden from the daemon
            for number in os.listdir(f"/proc/{pid}/fd"):
                link = f"/proc/{pid}/fd/{number}"
                with contextlib.suppress(OSError):  # it has closed the file
                    if os.readlink(link).startswith("/") and os.lstat(link).st_mode & stat.S_IWUSR:
                        inodes.add(_read_inode(pid, number))
    return frozenset(inodes)


def _read_inode(pid: str, number: str) -> int:
    """Prefer what Linux shows since 5.14: `stat` waits for a network file system that hangs."""
    with open(f"/proc/{pid}/fdinfo/{number}", "rb") as file:
        for line in file:
            if line.startswith(b"ino:"):
                return int(line.split()[1])
    return os.stat(f"/proc/{pid}/fd/{number}").st_ino


def _read_unix_ns() -> int:
    return time.time_ns()  # noqa: TID251 - it is compared with the kernel's file timestamps


def _list_mapped_inodes() -> frozenset[int]:
    """Return the files that any process has mapped as shared; `mprotect` can make each writable."""
    inodes = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/maps", "rb") as file:
                for line in file:
                    _, permissions, _, _, inode = line.split(None, 5)[:5]
                    if permissions.endswith(b"s"):
                        inodes.add(int(inode))
        except FileNotFoundError, ProcessLookupError, PermissionError:
            continue  # it has exited, or is outside of the daemon's user namespace
    return frozenset(inodes)
