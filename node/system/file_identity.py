"""Tells a file from any later one at the same path."""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from typing import Final

_AT_FDCWD: Final = -100
_STATX_INO: Final = 0x100
_STATX_BTIME: Final = 0x800
_STATX_BYTES: Final = 256
_STATX_FIELDS: Final = struct.Struct("=I28xQ40xqI")  # the mask, the inode and the time of birth


def read_identity(path: str) -> str | None:
    """Return a file's inode and time of birth; None: there is no such file. Blocks.

    File systems reuse inodes, so that number alone would not do. The result is empty if the file
    system has no times of birth, or cannot be read.
    """
    # Python has `os.statx` only if it was built against a recent C library.
    statx = ctypes.CDLL(None, use_errno=True).statx
    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_INO | _STATX_BTIME, buffer):
        is_missing = ctypes.get_errno() == errno.ENOENT and not os.path.islink(path)
        return None if is_missing else ""
    mask, inode, seconds, nanoseconds = _STATX_FIELDS.unpack_from(buffer)
    return f"{inode}@{seconds}.{nanoseconds:09d}" if mask & _STATX_BTIME and seconds else ""


def read_birth_unix_s(path: str) -> float:
    """Return when a file was created; 0: it is missing, or that is unknown. Blocks."""
    return float((read_identity(path) or "").partition("@")[2] or 0)
