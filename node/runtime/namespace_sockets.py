"""Creates sockets inside a container's network namespace."""

from __future__ import annotations

import asyncio
import ctypes
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dray.node.runtime.interface import Container
from dray.node.runtime.process_exit import open_pidfd

__all__ = ["create_socket_in_netns", "open_socket_beside_process"]

_CLONE_NEWNET: Final = 0x4000_0000  # CLONE_NEWNET of setns(2)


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
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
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
    except OSError:
        return None
    finally:
        os.close(process)
