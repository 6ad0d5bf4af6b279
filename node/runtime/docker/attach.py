"""Connects to the standard streams of a container's main process."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Final

from dray.errors import InvalidRequest, NotFound, Unavailable
from dray.node.runtime.docker.client import EngineApiError, EngineClient
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.streams import read_output
from dray.node.runtime.interface import LogStream

# The engine always has detach keys. Its default would hold back Ctrl-P; nobody types these.
_DETACH_KEYS: Final = "ctrl-@,ctrl-^,ctrl-_,ctrl-],ctrl-^,ctrl-_"


class DockerAttachment:
    """The `Attachment` of a container.

    Input has a connection of its own: the engine resets one that has unread input when the
    container exits, which would discard the last output.
    """

    def __init__(
        self,
        client: EngineClient,
        path: str,
        stdin: EngineStream,
        output: EngineStream,
        *,
        tty: bool,
    ) -> None:
        self._client = client
        self._path = path
        self._stdin = stdin
        self._output = output
        self._tty = tty

    def output(self) -> AsyncIterator[tuple[LogStream, bytes]]:
        """Yield output as it comes, in order, until the container exits."""
        return read_output(self._output, tty=self._tty)

    async def write(self, data: bytes) -> None:
        """Send input; waits while the container does not read."""
        await self._stdin.write(data)

    def share_input(self) -> int | None:
        """Return the input's connection; None if it is closed, or is a terminal's."""
        descriptor = -1 if self._tty else self._stdin.share_socket()
        return descriptor if descriptor >= 0 else None

    async def close_input(self) -> None:
        """Tell the container that there is no more input."""
        self._stdin.write_eof()

    async def resize(self, columns: int, rows: int) -> None:
        """Set the size of the terminal; no error if the container has exited."""
        size = {"h": str(rows), "w": str(columns)}
        with contextlib.suppress(EngineApiError, Unavailable):  # the container has exited
            await self._client.call("POST", f"{self._path}/resize", query=size)

    async def send_signal(self, signal: str) -> None:
        """Pass on a user's signal; no error if the container has exited."""
        try:
            await self._client.call("POST", f"{self._path}/kill", query={"signal": signal})
        except EngineApiError as error:
            if error.status not in (404, 409):
                raise InvalidRequest(to_single_line(error.message)) from error


@contextlib.asynccontextmanager
async def open_attachment(
    client: EngineClient, container_id: str, *, tty: bool
) -> AsyncIterator[DockerAttachment]:
    """Attach to a container; see `Runtime.attach`."""
    path = f"/containers/{container_id}"
    async with (
        _connect(client, path, stdout="1", stderr="1") as output,
        _connect(client, path, stdin="1", detachKeys=_DETACH_KEYS) as stdin,
    ):
        yield DockerAttachment(client, path, stdin, output, tty=tty)


@contextlib.asynccontextmanager
async def _connect(client: EngineClient, path: str, **query: str) -> AsyncIterator[EngineStream]:
    async with client.stream(
        "POST",
        f"{path}/attach",
        query={"stream": "1", **query},
        headers={"Connection": "Upgrade", "Upgrade": "tcp"},
    ) as stream:
        if stream.status >= 400:
            text = to_single_line(await stream.read_error_message())
            raise NotFound(text) if stream.status in (404, 409) else Unavailable(text)
        yield stream
