"""Opens and signals process file descriptors (pidfd_open(2), Linux 5.3) on any build of Python.

Python has its own functions for this only if it was compiled against recent kernel headers, which
the builds of conda-forge and uv are not.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

# System calls added since Linux 5.1 have the same numbers on x86, ARM, POWER, RISC-V and s390.
_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def open_process(process_id: int) -> int:
    """Return a descriptor that becomes readable when a process exits; the caller closes it.

    Raises:
        ProcessLookupError: There is no such process.
        OSError: The kernel has no pidfds.
    """
    return _call(_SYS_PIDFD_OPEN, process_id, 0)


def signal_process(descriptor: int, number: int) -> None:
    """Send a signal to the process of a descriptor, even if its id has been reused.

    Raises:
        ProcessLookupError: It has exited.
    """
    _call(_SYS_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


def _call(*arguments: int) -> int:
    result: int = _LIBC.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
