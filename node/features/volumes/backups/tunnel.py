"""Carries restic's traffic to a repository on another node.

restic starts `bridge` in place of rclone, and the other node runs the real `rclone serve restic`.
Each connection is a transfer, so the storing node never learns the repository's password.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shutil
import socket
import struct
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, TypeAlias

from dray.cluster.backup_jobs import TunnelData
from dray.errors import FailedPrecondition
from dray.machine.os_release import describe_remedy
from dray.node.features.volumes.backups import bridge
from dray.node.runtime.core.exits import join_output
from dray.utils.priority import wrap_as_helper
from dray.utils.processes import Worker

_ERROR_CHARS_MAX: Final = 300

WaitingConnections: TypeAlias = dict[str, tuple[asyncio.StreamReader, asyncio.StreamWriter]]


class TunnelEntrance:
    """restic's side of the tunnel, for one job.

    Attributes:
        command: The program that restic runs to reach the repository.
    """

    def __init__(
        self, send: Callable[[TunnelData], Awaitable[None]], waiting: WaitingConnections
    ) -> None:
        """Choose the socket's name; `listen` opens it. New connections are put in `waiting`."""
        self._waiting = waiting
        self._send = send
        self._name = f"dray-backup-{secrets.token_hex(8)}"  # abstract: paths have a short limit
        self.command = (sys.executable, "-I", "-S", bridge.__file__, self._name)

    @contextlib.asynccontextmanager
    async def listen(self) -> AsyncIterator[None]:
        """Accept connections within the block, and announce each to the leader."""
        writers: dict[str, asyncio.StreamWriter] = {}
        announcements: list[asyncio.Future[None]] = []

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if _read_peer_uid(writer) != os.geteuid():  # an abstract socket has no permissions
                writer.close()
                return
            number = len(writers) + 1
            name = f"{self._name}/{number}"
            writers[name] = writer
            self._waiting[name] = (reader, writer)
            announcement = TunnelData(number, waiting_name=name)
            announcements.append(asyncio.ensure_future(self._send(announcement)))

        server = await asyncio.start_unix_server(accept, f"\0{self._name}")
        try:
            yield
        finally:
            server.close()
            for name, writer in writers.items():
                writer.transport.abort()
                self._waiting.pop(name, None)
            # They end by themselves: cancelling a write would end the relay before its result.
            await asyncio.gather(*announcements, return_exceptions=True)


def _read_peer_uid(writer: asyncio.StreamWriter) -> int:
    layout = struct.Struct("iII")
    connection = writer.get_extra_info("socket")
    return int(
        layout.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, layout.size))[1]
    )


@contextlib.asynccontextmanager
async def serve_repository(
    path: str,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Run rclone on a repository's directory within the block; give its output and input.

    Raises:
        FailedPrecondition: rclone is missing, or has failed.
    """
    assert path.startswith("/"), "anything else would be one of rclone's remotes"
    program = await asyncio.to_thread(shutil.which, "rclone")
    if program is None:
        raise FailedPrecondition(
            "rclone is not installed on the node that stores the backups",
            hint=await asyncio.to_thread(describe_remedy, "rclone"),
        )
    options = ("--stdio", "--config=/dev/null", "--cache-objects=false", "--log-level=ERROR")
    argv = await asyncio.to_thread(wrap_as_helper, (program, "serve", "restic", *options, path))
    worker = await Worker.start(
        argv, env={"HOME": "/nonexistent"}, umask=0o077, start_new_session=True
    )
    async with worker:
        try:
            yield worker.stdout, worker.stdin
        finally:
            result = await worker.finish() if worker.stdout.at_eof() else None
    if result is not None and result.status:
        tail = join_output(result.errors[-_ERROR_CHARS_MAX:])
        raise FailedPrecondition(f"rclone failed on the node that stores the backups: {tail}")
