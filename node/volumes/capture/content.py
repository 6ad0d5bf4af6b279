"""Makes one file's content equal to another's: by reflink, or by writing the blocks that differ."""

from __future__ import annotations

import errno
import fcntl
import os
import tempfile
from collections.abc import Callable, Iterator
from typing import Final

from dray.node.volumes.capture.space import SpaceMonitor
from dray.node.volumes.tree import find_extents

__all__ = ["clone_file", "supports_reflinks", "write_differences"]

_FICLONE: Final = 0x40049409
# EINVAL: on btrfs, only one of the files is `nodatacow`.
_CANNOT_CLONE_ERRNOS: Final = (
    *(errno.EOPNOTSUPP, errno.ENOTTY, errno.ENOSYS, errno.EXDEV),
    *(errno.EINVAL, errno.EPERM, errno.EAGAIN, errno.ETXTBSY),
)
_CHUNK_BYTES: Final = 256 * 1024  # two of them stay in the processor's cache
_BLOCK_BYTES: Final = 16 * 1024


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
