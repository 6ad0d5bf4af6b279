"""Finds out on which ports the containers of this host accept connections."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from pathlib import Path
from typing import Final

from dray.node.core.listeners import Listeners
from dray.node.core.socket_table import SocketTable
from dray.node.network.linux.container_sockets import (
    ListeningSocket,
    list_public_listeners,
    read_listeners,
    read_socket_table,
)
from dray.node.runtime.processes import open_socket_beside_process

_CONNECT_TIMEOUT_S: Final = 0.5
_LOOPBACK: Final = "127.0.0.1"
_ONE_SHOT_BACKLOG_MAX: Final = 5  # nc and debuggers ask for 1, and socat for 5
_THREADS_MAX: Final = 256


class SocketProbe:
    """Reads the sockets of containers, and connects to them."""

    async def read_listeners(self, pid: int) -> Listeners:
        """Return the result of `read_listeners`."""
        return await asyncio.to_thread(read_listeners, pid)

    async def read_sockets(self, pid: int) -> SocketTable | None:
        """Return the result of `read_socket_table`."""
        return await asyncio.to_thread(read_socket_table, pid)

    async def offer_connection(self, pid: int, port: int) -> None:
        """Call `offer_connection`."""
        await asyncio.to_thread(offer_connection, pid, port)

    async def can_connect(self, address: str, port: int) -> bool:
        """Return whether a connection to a container succeeds."""
        try:
            with socket.socket() as client:
                client.setblocking(False)
                async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                    await asyncio.get_running_loop().sock_connect(client, (address, port))
        except OSError:  # any failure means that it accepts none yet
            return False
        return True


def offer_connection(pid: int, port: int) -> None:
    """Put an empty connection into a port's queue, unless that is needless or risky; blocks.

    It comes from the container's own loopback address, which servers do not ban. It is closed at
    once, so that it occupies no worker, and so that `TCP_DEFER_ACCEPT` does not hold it back.
    """
    with contextlib.suppress(OSError):  # the queue stays empty, so listening is enough
        listeners = [item for item in list_public_listeners(pid) if item.port == port]
        has_clients = any(item.queued for item in listeners)
        may_accept_only_once = all(item.backlog <= _ONE_SHOT_BACKLOG_MAX for item in listeners)
        if has_clients or may_accept_only_once or _waits_in_accept(pid, listeners[0]):
            return
        bound = ipaddress.IPv4Address(listeners[0].address[-4:])
        with open_socket_beside_process(pid, socket.AF_INET, socket.SOCK_STREAM) as client:
            client.settimeout(_CONNECT_TIMEOUT_S)
            client.bind((_LOOPBACK, 0))
            client.connect((_LOOPBACK if bound.is_unspecified else str(bound), port))


def _waits_in_accept(pid: int, listener: ListeningSocket) -> bool:
    """Return whether a thread of a process or its descendants is blocked in accept(2) on it."""
    threads = list(Path(f"/proc/{pid}/task").iterdir())
    for _ in range(_THREADS_MAX):
        if not threads:
            break
        thread = threads.pop()
        with contextlib.suppress(OSError, IndexError):  # it has exited, or left the system call
            if "inet_csk_" in (thread / "wchan").read_text():
                descriptor = int((thread / "syscall").read_text().split()[1], 16)
                if (thread / f"fd/{descriptor}").readlink().name == f"socket:[{listener.inode}]":
                    return True
            for child in (thread / "children").read_text().split()[:_THREADS_MAX]:
                threads += Path(f"/proc/{child}/task").iterdir()
    return False
