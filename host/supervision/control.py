"""Implements the control socket through which other commands send requests to `dray daemon`.

Each connection carries one request and one response. It is a socket rather than a file because a
caller that stops a daemon must learn when it has exited, and whether `dray daemon` runs at all.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from dray.errors import Unavailable

MESSAGE_BYTES_MAX: Final = 65_536  # the longest message is a log tail
REQUEST_TIMEOUT_S: Final = 5.0  # from accepting a connection to its request
RESPONSE_TIMEOUT_S: Final = 300.0  # some daemons may take 90 s to stop
LISTEN_BACKLOG: Final = 16
_RESPONSE_PREFIX: Final = b"done "  # an empty message would look like a closed connection


@contextlib.asynccontextmanager
async def open_control_socket(path: Path) -> AsyncIterator[socket.socket]:
    """Listen on a root-only socket while the block runs. The caller must hold the lock."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.setblocking(False)
        await asyncio.to_thread(_bind, server, path)
        try:
            yield server
        finally:
            await asyncio.to_thread(path.unlink, missing_ok=True)


def _bind(server: socket.socket, path: Path) -> None:
    path.unlink(missing_ok=True)  # left by a killed process
    server.bind(str(path))
    os.chmod(path, 0o600)  # nobody can connect before `listen`
    server.listen(LISTEN_BACKLOG)


async def serve_control_requests(
    server: socket.socket, handle_request: Callable[[str], Awaitable[str]]
) -> None:
    """Serve requests one at a time; never returns."""
    loop = asyncio.get_running_loop()
    while True:
        connection, _ = await loop.sock_accept(server)
        with connection:
            try:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    request = await loop.sock_recv(connection, MESSAGE_BYTES_MAX)
            except ConnectionError, TimeoutError:  # the client has gone
                continue
            response = await handle_request(request.decode(errors="replace"))
            with contextlib.suppress(ConnectionError):  # the client has stopped waiting
                await loop.sock_sendall(
                    connection, (_RESPONSE_PREFIX + response.encode())[:MESSAGE_BYTES_MAX]
                )


async def send_control_request(path: Path, request_text: str) -> str | None:
    """Send a request and return the response; None if nothing listens on the socket.

    Raises:
        Unavailable: The server exited before responding, or timed out.
    """
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.setblocking(False)
        try:
            await loop.sock_connect(connection, str(path))
        except FileNotFoundError, ConnectionRefusedError:
            return None
        try:
            await loop.sock_sendall(connection, request_text.encode())
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                response = await loop.sock_recv(connection, MESSAGE_BYTES_MAX)
        except ConnectionError, TimeoutError:
            response = b""
    if not response.startswith(_RESPONSE_PREFIX):
        raise Unavailable(f"`dray daemon` did not respond to {request_text!r}")
    return response.removeprefix(_RESPONSE_PREFIX).decode(errors="replace")
