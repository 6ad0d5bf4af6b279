"""The socket through which other commands on a machine tell `dray run` what to do.

One message asks, one answers, and then the connection ends. A socket rather than a file, because
who stops a daemon has to know when it has ended, and because it tells whether anybody listens.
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

__all__ = ["ask", "listening", "serve"]

MESSAGE_BYTES_MAX: Final = 65_536  # the end of a log is the longest
ASK_LIMIT_S: Final = 5.0  # from a connection to its question
ANSWER_LIMIT_S: Final = 300.0  # some daemons may take a minute and a half to end
BACKLOG: Final = 16
_DONE: Final = b"done "  # before each answer: an empty message would mean that nobody answers


@contextlib.asynccontextmanager
async def listening(path: Path) -> AsyncIterator[socket.socket]:
    """Listen at a path, for root alone, while the block runs. Whoever calls has it to itself."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.setblocking(False)
        await asyncio.to_thread(_bind, server, path)
        try:
            yield server
        finally:
            await asyncio.to_thread(path.unlink, missing_ok=True)


def _bind(server: socket.socket, path: Path) -> None:
    path.unlink(missing_ok=True)  # of one that was killed
    server.bind(str(path))
    os.chmod(path, 0o600)  # nobody can connect before `listen`
    server.listen(BACKLOG)


async def serve(server: socket.socket, answer: Callable[[str], Awaitable[str]]) -> None:
    """Answer one question after the other; never returns."""
    loop = asyncio.get_running_loop()
    while True:
        connection, _ = await loop.sock_accept(server)
        with connection:
            try:
                async with asyncio.timeout(ASK_LIMIT_S):
                    question = await loop.sock_recv(connection, MESSAGE_BYTES_MAX)
            except (ConnectionError, TimeoutError):
                continue
            said = await answer(question.decode(errors="replace"))
            with contextlib.suppress(ConnectionError):  # who asked does not wait any more
                await loop.sock_sendall(connection, (_DONE + said.encode())[:MESSAGE_BYTES_MAX])


async def ask(path: Path, question: str) -> str | None:
    """Return the answer to a question; None: nobody listens there.

    Raises:
        Unavailable: Who listened has ended before it answered, or takes too long.
    """
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.setblocking(False)
        try:
            await loop.sock_connect(connection, str(path))
        except (FileNotFoundError, ConnectionRefusedError):
            return None
        try:
            await loop.sock_sendall(connection, question.encode())
            async with asyncio.timeout(ANSWER_LIMIT_S):
                answer = await loop.sock_recv(connection, MESSAGE_BYTES_MAX)
        except (ConnectionError, TimeoutError):
            answer = b""
    if not answer.startswith(_DONE):
        raise Unavailable(f"`dray run` has not answered to {question!r}")
    return answer.removeprefix(_DONE).decode(errors="replace")
