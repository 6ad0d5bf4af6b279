"""Creates files that never reach a disk (memfd_create(2), glibc 2.27), on any build of Python."""

from __future__ import annotations

import contextlib
import ctypes
import os
from typing import IO, Final

_MFD_CLOEXEC: Final = 1


def open_memory_file(content: bytes = b"") -> IO[bytes]:
    """Return a new file, positioned at its start; raises `OSError`."""
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"dray", _MFD_CLOEXEC)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    os.fchmod(descriptor, 0o600)
    os.pwrite(descriptor, content, 0)
    return open(descriptor, "w+b")


def share_in_memory(text: str, stack: contextlib.ExitStack) -> str:
    """Return a path where child processes can read a text and a newline, until `stack` closes."""
    file = stack.enter_context(open_memory_file(f"{text}\n".encode()))
    # Not /dev/fd: ssh closes the descriptors that it inherits.
    return f"{os.path.realpath('/proc/self')}/fd/{file.fileno()}"
