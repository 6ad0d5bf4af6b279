"""Passes a stream to or from restic through a socket, with neither a file nor a large buffer."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from dataclasses import replace
from typing import Any, Final

from dray.restic.runner import Call
from dray.utils.timeouts import cancel_and_wait

_CHUNK_BYTES: Final = 262_144


async def run_with_input[T](
    run: Callable[[Call], Coroutine[Any, Any, T]], call: Call, chunks: AsyncIterator[bytes]
) -> T:
    """Run a command that reads a stream; it sees the end only if the stream is complete.

    restic inherits both ends of the socket. So the input does not end if this process crashes,
    which restic would take for the end of the data.
    """
    ours, theirs = socket.socketpair()

    async def send() -> None:
        async for chunk in chunks:
            await asyncio.get_running_loop().sock_sendall(ours, chunk)
        ours.shutdown(socket.SHUT_WR)

    with ours, theirs:
        ours.setblocking(False)
        running = asyncio.create_task(run(replace(call, stdin=theirs, held=ours)), name="restic")
        sending = asyncio.create_task(send(), name="restic's input")
        try:
            await asyncio.wait({running, sending}, return_when=asyncio.FIRST_COMPLETED)
            if sending.done():
                sending.result()
            return await running
        finally:
            await cancel_and_wait(running, sending)


async def read_output(
    run: Callable[[Call], Coroutine[Any, Any, object]], call: Call
) -> AsyncGenerator[bytes]:
    """Run a command and yield its output; a failure is raised instead of the stream's end."""
    ours, theirs = socket.socketpair()

    async def run_and_close() -> None:
        with theirs:
            await run(replace(call, stdout=theirs))

    with ours, theirs:
        ours.setblocking(False)
        running = asyncio.create_task(run_and_close(), name="restic")
        try:
            while chunk := await asyncio.get_running_loop().sock_recv(ours, _CHUNK_BYTES):
                yield chunk
            await running
        finally:
            await cancel_and_wait(running)
