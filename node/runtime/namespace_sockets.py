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

__all__ = ["create_socket_in_netns"]

_CLONE_NEWNET: Final = 0x4000_0000  # CLONE_NEWNET of setns(2)


async def create_socket_in_netns(
    container: Container, family: socket.AddressFamily
) -> socket.socket | None:
    """Return a socket in a container's network namespace, or None if it cannot be entered.

    A throwaway thread enters the namespace; a pooled thread would run other work in it.
    """
    thread = ThreadPoolExecutor(1)
    try:
        return await asyncio.get_running_loop().run_in_executor(
            thread, _setns_and_create_socket, container.pid, container.container_id, family
        )
    finally:
        thread.shutdown(wait=False)


def _setns_and_create_socket(
    process_id: int, container_id: str, family: socket.AddressFamily
) -> socket.socket | None:
    process = open_pidfd(process_id, container_id)
    if process is None:
        return None
    try:
        network = os.open(f"/proc/{process_id}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        try:
            if ctypes.CDLL(None, use_errno=True).setns(network, _CLONE_NEWNET):
                return None
        finally:
            os.close(network)
        sock = socket.socket(family, socket.SOCK_STREAM)
    except OSError:
        return None
    finally:
        os.close(process)
    return sock
