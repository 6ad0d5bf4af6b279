"""Connects to a container's TCP port from inside its network namespace, for port forwarding.

This also reaches a program that listens only on 127.0.0.1. Network isolation does not apply,
because a user who may forward a port may also run commands in the container.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator
from typing import Final

from dray.errors import FailedPrecondition
from dray.node.runtime.interface import Container
from dray.node.runtime.namespace_sockets import create_socket_in_netns

__all__ = ["connect_to_container_port"]

CONNECT_TIMEOUT_S: Final = 5.0
_LOOPBACK_ADDRESSES: Final = ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1"))


@contextlib.asynccontextmanager
async def connect_to_container_port(
    container: Container, port: int
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect to a port of a running container, and close the connection at the end.

    Raises:
        FailedPrecondition: Nothing listens there.
    """
    reader, writer = await asyncio.open_connection(sock=await _connect_socket(container, port))
    try:
        yield reader, writer
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def _connect_socket(container: Container, port: int) -> socket.socket:
    candidates = list(_LOOPBACK_ADDRESSES)
    if container.ipv4_address:
        candidates.append((socket.AF_INET, container.ipv4_address))
    problem = "cannot enter its network namespace"
    for family, address in candidates:
        sock = await create_socket_in_netns(container, family)
        if sock is None:
            if address != container.ipv4_address:
                continue
            sock = socket.socket(family, socket.SOCK_STREAM)  # reachable from the node as well
        sock.setblocking(False)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, (address, port))
        except (OSError, TimeoutError) as error:
            sock.close()
            problem = os.strerror(error.errno) if error.errno else "the connection timed out"
        else:
            return sock
    raise FailedPrecondition(
        f"cannot connect to port {port} of the container: {problem}",
        hint="check which port its program listens on",
    )
