"""Adds the functions that the first commits call, and that some builds of Python lack.

`mixed_cluster.unpack` puts this file beside an earlier commit's programs, as `sitecustomize.py`.
"""

import ctypes
import os
import signal

SYS_PIDFD_SEND_SIGNAL, SYS_PIDFD_OPEN = 424, 434
LIBC = ctypes.CDLL(None, use_errno=True)


def check(result):
    """Return the result of a C function, or raise its error."""
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


os.pidfd_open = lambda pid, flags=0: check(LIBC.syscall(SYS_PIDFD_OPEN, pid, flags))
os.memfd_create = lambda name: check(LIBC.memfd_create(os.fsencode(name), 1))  # MFD_CLOEXEC
signal.pidfd_send_signal = lambda descriptor, number: check(
    LIBC.syscall(SYS_PIDFD_SEND_SIGNAL, descriptor, int(number), None, 0)
)
