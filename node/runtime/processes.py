"""Works on containers' processes through the kernel: exits, network namespaces and limits.

The engine reports an exit only after tearing down the container's network, some tenths of a second
later, and DNS and VIPs would send clients there meanwhile. The kernel reports it immediately
(pidfd_open(2), Linux 5.3).
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import socket
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from dray.node.runtime.interface import Container
from dray.utils.pidfd import open_process

_CLONE_NEWNET: Final = 0x4000_0000  # CLONE_NEWNET of setns(2)
_LIBC: Final = ctypes.CDLL(None, use_errno=True)

DEFAULT_PIDS_MIN: Final = 4_096
_NODE_FRACTION: Final = 4  # a quarter: a leak in three replicas still leaves the daemons room


@contextlib.asynccontextmanager
async def watch_process_exit(
    process_id: int, container_id: str, on_exit: Callable[[], None]
) -> AsyncIterator[None]:
    """Call `on_exit` as soon as a container's process has ended, while the block runs.

    It is not called on a kernel without pidfds, or if the engine runs in another PID namespace:
    the process must be in the container's control group.
    """
    descriptor = await asyncio.to_thread(open_pidfd, process_id, container_id)
    if descriptor is None:
        yield
        return
    loop = asyncio.get_running_loop()

    def ended() -> None:
        loop.remove_reader(descriptor)
        on_exit()

    try:
        loop.add_reader(descriptor, ended)
        yield
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)


def open_pidfd(process_id: int, container_id: str) -> int | None:
    """Return a pidfd of a container's process; None: it is not there, or not to be found."""
    if process_id <= 0:
        return None
    try:
        descriptor = open_process(process_id)
    except OSError:  # the process has exited, or is not visible from here
        return None
    try:
        # After opening: before that, the id may have been reused for another process.
        if container_id in Path(f"/proc/{process_id}/cgroup").read_text():
            return descriptor
    except OSError:  # the process has exited, or is not visible from here
        pass
    os.close(descriptor)
    return None


async def create_socket_in_netns(
    container: Container, family: socket.AddressFamily
) -> socket.socket | None:
    """Return a TCP socket in a container's network namespace, or None if it cannot be entered."""
    return await asyncio.to_thread(_open_socket_in_container, container, family)


def open_socket_beside_process(
    pid: int, family: int, kind: int, protocol: int = 0
) -> socket.socket:
    """Return a socket in a process' network namespace; blocks.

    Raises:
        OSError: The process has ended, or the caller may not enter its namespace.
    """

    def enter_and_open() -> socket.socket:
        with open(f"/proc/{pid}/ns/net", "rb", buffering=0) as namespace:
            if _LIBC.setns(namespace.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return socket.socket(family, kind, protocol)

    # A throwaway thread enters the namespace; a pooled thread would run other work in it.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(enter_and_open).result()


def _open_socket_in_container(
    container: Container, family: socket.AddressFamily
) -> socket.socket | None:
    process = open_pidfd(container.pid, container.container_id)
    if process is None:
        return None
    try:
        return open_socket_beside_process(container.pid, family, socket.SOCK_STREAM)
    except OSError:  # its network namespace is gone, or cannot be entered
        return None
    finally:
        os.close(process)


def read_default_pids_limit(kernel_dir: Path = Path("/proc/sys/kernel")) -> int:
    """Return a container's share of the threads that the kernel allows, which grow with memory."""
    limits = []
    for name in ("pid_max", "threads-max"):
        with contextlib.suppress(OSError, ValueError):  # the minimum applies
            limits.append(int((kernel_dir / name).read_text()))
    return max(DEFAULT_PIDS_MIN, min(limits, default=0) // _NODE_FRACTION)
