"""Makes one file's content equal to another's: by reflink, or by writing the blocks that differ."""

from __future__ import annotations

import errno
import fcntl
import os
import tempfile
from collections.abc import Callable, Iterator
from typing import Final

from dray.errors import ResourceExhausted
from dray.node.volumes.tree import find_extents

_FICLONE: Final = 0x40049409
# EINVAL: on btrfs, only one of the files is `nodatacow`.
_CANNOT_CLONE_ERRNOS: Final = (
    *(errno.EOPNOTSUPP, errno.ENOTTY, errno.ENOSYS, errno.EXDEV),
    *(errno.EINVAL, errno.EPERM, errno.EAGAIN, errno.ETXTBSY),
)
_CHUNK_BYTES: Final = 256 * 1024  # two of them stay in the processor's cache
_BLOCK_BYTES: Final = 16 * 1024

RESERVE_FRACTION: Final = 0.05  # of the file system's bytes and inodes
RESERVE_BYTES_MIN: Final = 64 * 2**20
RESERVE_BYTES_MAX: Final = 5 * 2**30
RESERVE_INODES_MAX: Final = 10_000
_CHECK_INTERVAL_BYTES: Final = 4 * 2**20
_HINT: Final = "free some space, or use a file system with reflinks (XFS, btrfs)"


def clone_file(source: int, copy: int) -> bool:
    """Make a file share another one's blocks; return whether the file system could."""
    try:
        fcntl.ioctl(copy, _FICLONE, source)
    except OSError as error:
        if error.errno not in _CANNOT_CLONE_ERRNOS:
            raise
        return False
    return True


def supports_reflinks(directory: str) -> bool:
    """Return whether files in a directory can share blocks."""
    with (
        tempfile.TemporaryFile(dir=directory) as first,
        tempfile.TemporaryFile(dir=directory) as second,
    ):
        return clone_file(first.fileno(), second.fileno())


def write_differences(
    source: int, copy: int, size_bytes: int, space: SpaceMonitor, on_read: Callable[[int], None]
) -> None:
    """Write the blocks that differ between two files of one size; holes are not read or filled."""
    copy_extents = find_extents(copy, size_bytes)
    for offset, length in _split_extents(find_extents(source, size_bytes) + copy_extents):
        new = os.pread(source, length, offset).ljust(length, b"\0")  # it may have shrunk
        old = os.pread(copy, length, offset) if copy_extents else bytes(length)
        on_read(length)
        if new == old:
            continue
        for start, end in _find_differences(old, new):
            space.spend(end - start)
            position = start
            while position < end:
                position += os.pwrite(copy, memoryview(new)[position:end], offset + position)


def _split_extents(extents: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield offset and length of chunks that cover overlapping extents once."""
    covered = 0
    for start, length in sorted(extents):
        end = start + length
        for offset in range(max(start, covered), end, _CHUNK_BYTES):
            yield offset, min(_CHUNK_BYTES, end - offset)
        covered = max(covered, end)


def _find_differences(old: bytes, new: bytes) -> Iterator[tuple[int, int]]:
    """Yield start and end of each run of blocks that differ."""
    start = None
    for offset in range(0, len(new), _BLOCK_BYTES):
        is_equal = old[offset : offset + _BLOCK_BYTES] == new[offset : offset + _BLOCK_BYTES]
        if is_equal and start is not None:
            yield start, offset
            start = None
        elif not is_equal and start is None:
            start = offset
    if start is not None:
        yield start, len(new)


class SpaceMonitor:
    """Watches the free space of the file system that holds a directory."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._unchecked_bytes = 0

    def require(self, size_bytes: int, inode_count: int) -> None:
        """Check that this much can be written without touching the reserve.

        Raises:
            ResourceExhausted: It cannot.
        """
        status = os.statvfs(self._directory)
        share_bytes = int(status.f_blocks * status.f_frsize * RESERVE_FRACTION)
        reserve_bytes = min(max(share_bytes, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX)
        free_bytes = status.f_bavail * status.f_frsize  # without the blocks reserved for root
        if status.f_blocks and free_bytes < size_bytes + reserve_bytes:
            raise ResourceExhausted(
                f"not enough space for a temporary copy in {self._directory}: it needs "
                f"{_format_mib(size_bytes)} more and leaves a reserve of "
                f"{_format_mib(reserve_bytes)}, but {_format_mib(free_bytes)} are free",
                hint=_HINT,
            )
        reserve_inodes = min(int(status.f_files * RESERVE_FRACTION), RESERVE_INODES_MAX)
        if status.f_files and status.f_favail < inode_count + reserve_inodes:  # btrfs has no limit
            raise ResourceExhausted(
                f"not enough inodes for a temporary copy in {self._directory}: it needs "
                f"{inode_count} more and leaves a reserve of {reserve_inodes}, "
                f"but {status.f_favail} are free",
                hint="remove files from that file system",
            )

    def spend(self, size_bytes: int) -> None:
        """Account for a write that is about to happen; every few MiB, `require` the next few."""
        self._unchecked_bytes += size_bytes
        if self._unchecked_bytes >= _CHECK_INTERVAL_BYTES:
            self._unchecked_bytes = 0
            self.require(_CHECK_INTERVAL_BYTES, 1)


def _format_mib(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:,.0f} MiB"
