"""Implements a minimal asyncio HTTP/1.1 (RFC 9112) client for the Docker Engine's Unix socket.

Each request has its own connection, which closes when its context exits. A response may last for
hours (events, logs, exec sessions); at most 128 KiB of it are buffered. An upgraded connection can
be written to and half-closed.

It parses only what the engine sends: a status line, headers, and a body that is chunked, has a
length, or lasts until the connection closes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.errors import DeadlineExceeded, PeerMisbehaved, Unavailable
from dray.node.runtime.docker.core.create_request import JsonObject
from dray.node.system.signals import cancel_and_discard

CHUNK_BYTES_MAX: Final = 64 * 1024
ERROR_BODY_BYTES_MAX: Final = 64 * 1024
LINE_BYTES_MAX: Final = 1024 * 1024  # an event carries all labels of its container

_STATUSES_WITHOUT_BODY: Final = (204, 304)
_CONNECTION_ERRORS: Final = (OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError)


class EngineStream:
    """An engine response whose body is read incrementally.

    Attributes:
        status: HTTP status.
        headers: By lower-case name.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        status: int,
        headers: Mapping[str, str],
    ) -> None:
        self.status = status
        self.headers = headers
        self._reader = reader
        self._writer = writer
        self._buffer = bytearray()
        self._is_chunked = headers.get("transfer-encoding", "").lower() == "chunked"
        length = "0" if status in _STATUSES_WITHOUT_BODY else headers.get("content-length")
        self._remaining_bytes: int | None = (
            0 if self._is_chunked else None if length is None else int(length)
        )
        self._is_at_end = False

    async def read(self, bytes_max: int = CHUNK_BYTES_MAX) -> bytes:
        """Return the next bytes, at least one and at most `bytes_max`, or nothing at the end.

        Raises:
            Unavailable: The connection broke.
        """
        if not self._buffer:
            data = await self._receive_or_raise()
            if len(data) <= bytes_max:
                return data
            self._buffer += data
        return self._pop_buffered(bytes_max)

    def _pop_buffered(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[: len(data)]
        return data

    async def _receive_or_raise(self) -> bytes:
        try:
            return await self._receive()
        except _CONNECTION_ERRORS as err:
            raise Unavailable("the connection to the Docker Engine broke") from err

    async def _receive(self) -> bytes:
        if self._is_at_end:
            return b""
        if self._is_chunked and self._remaining_bytes == 0:
            size = await self._reader.readline()
            self._remaining_bytes = _parse_chunk_size(size)
            if self._remaining_bytes == 0:
                self._is_at_end = True
                return b""
        if self._remaining_bytes == 0:
            self._is_at_end = True
            return b""
        wanted = (
            CHUNK_BYTES_MAX
            if self._remaining_bytes is None
            else min(self._remaining_bytes, CHUNK_BYTES_MAX)
        )
        data = await self._reader.read(wanted)
        if self._remaining_bytes is None:
            self._is_at_end = not data
            return data
        if not data:
            raise asyncio.IncompleteReadError(b"", self._remaining_bytes)
        self._remaining_bytes -= len(data)
        if self._is_chunked and self._remaining_bytes == 0:
            await self._reader.readexactly(2)
        return data

    async def read_exactly(self, size: int) -> bytes:
        """Return `size` bytes, or fewer when the stream ends before."""
        while len(self._buffer) < size and (piece := await self._receive_or_raise()):
            self._buffer += piece
        return self._pop_buffered(size)

    async def read_line(self, bytes_max: int = LINE_BYTES_MAX) -> bytes:
        r"""Return the next line with its "\n"; the last one may lack it; nothing at the end.

        Raises:
            PeerMisbehaved: It is longer than `bytes_max`.
        """
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            if searched > bytes_max:
                raise PeerMisbehaved(f"the Docker Engine sent a line of over {bytes_max} bytes")
            piece = await self._receive_or_raise()
            if not piece:
                return self._pop_buffered(searched)
            self._buffer += piece
        return self._pop_buffered(end + 1)

    async def read_line_up_to(self, size: int) -> bytes:
        r"""Return up to `size` bytes, fewer when they end with "\n" or the stream ends."""
        searched = 0
        while (end := self._buffer.find(b"\n", searched, size)) < 0 and len(self._buffer) < size:
            searched = len(self._buffer)
            piece = await self._receive_or_raise()
            if not piece:
                break
            self._buffer += piece
        return self._pop_buffered(size if end < 0 else end + 1)

    async def peek(self, size: int) -> bytes:
        """Return the next `size` bytes, fewer at the end, and leave them to be read."""
        while len(self._buffer) < size and (piece := await self._receive_or_raise()):
            self._buffer += piece
        return bytes(self._buffer[:size])

    async def read_frame_header(self) -> tuple[int, int] | None:
        """Return (stream number, length) of the next frame of multiplexed output, None at the end.

        Docker's format: one byte of stream number, three unused, four of length, big-endian.
        """
        head = await self.read_exactly(8)
        if len(head) < 8:
            return None
        return head[0], int.from_bytes(head[4:], "big")

    async def read_text(self) -> str:
        """Return the rest of a short body, as text; what is beyond 64 KiB is not read."""
        return (await self.read_exactly(ERROR_BODY_BYTES_MAX)).decode("utf-8", "replace")

    async def iter_body(self) -> AsyncIterator[bytes]:
        """Yield the rest of the body as it arrives."""
        while piece := await self.read():
            yield piece

    async def read_error_message(self) -> str:
        """Return the engine's error message from the body of a response with status >= 400."""
        body = await self.read_text()
        try:
            parsed = json.loads(body)
        except ValueError:
            return body
        return str(parsed.get("message", body)) if isinstance(parsed, dict) else body

    async def write(self, data: bytes) -> None:
        """Send input on an upgraded connection; waits while the other side does not read."""
        try:
            self._writer.write(data)
            await self._writer.drain()
        except OSError as err:
            raise Unavailable("the connection to the Docker Engine broke") from err

    def share_socket(self) -> int:
        """Return the connection's descriptor; from now on, a write leaves nothing in a buffer."""
        self._writer.transport.set_write_buffer_limits(0)
        return int(self._writer.get_extra_info("socket").fileno())

    def write_eof(self) -> None:
        """Close the connection's input direction."""
        with contextlib.suppress(OSError):  # the peer has already closed the connection
            if not self._writer.is_closing():
                self._writer.write_eof()


def _parse_chunk_size(line: bytes) -> int:
    if not line.endswith(b"\n"):
        raise asyncio.IncompleteReadError(line, None)
    try:
        return int(line.partition(b";")[0], 16)
    except ValueError as err:
        raise PeerMisbehaved("the Docker Engine sent a chunk without a size") from err


@dataclass(slots=True)
class EngineSocket:
    """Sends requests to the engine behind one Unix socket.

    Attributes:
        answer_timeout_s: Timeout for the response headers.
    """

    path: Path
    answer_timeout_s: float
    _open_writers: set[asyncio.StreamWriter] = field(default_factory=set)

    @contextlib.asynccontextmanager
    async def stream(
        self,
        method: str,
        target: str,
        *,
        body: JsonObject | None = None,
        headers: Mapping[str, str] | None = None,
        upload: AsyncIterator[bytes] | None = None,
        answer_timeout_s: float | None = None,
    ) -> AsyncIterator[EngineStream]:
        """Send a request and yield the response once its headers have arrived.

        Args:
            method: GET, HEAD, POST, PUT or DELETE.
            target: Path and query.
            body: Sent as JSON.
            upload: A body of unknown length, in place of `body`. The response may come before its
                end.
            answer_timeout_s: Replaces the socket's own.

        Raises:
            Unavailable: The engine cannot be reached, or hung up before it responded.
            DeadlineExceeded: It did not respond in time.
        """
        data = b"" if body is None else json.dumps(body).encode()
        fields = {} if body is None else {"Content-Type": "application/json"}
        length = None if upload else len(data)
        head = _build_request_head(method, target, {**fields, **(headers or {})}, length)
        timeout_s = self.answer_timeout_s if answer_timeout_s is None else answer_timeout_s
        reader, writer = await self._connect()
        self._open_writers.add(writer)
        try:
            yield await _send_request(reader, writer, head + data, upload, timeout_s)
        finally:
            self._open_writers.discard(writer)
            writer.transport.abort()
            with contextlib.suppress(OSError):  # the peer has already closed the connection
                await writer.wait_closed()

    def abort_all(self) -> None:
        """End all connections."""
        for writer in tuple(self._open_writers):
            writer.transport.abort()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        connected = socket.socket(socket.AF_UNIX)
        try:
            connected.setblocking(False)
            connected.connect(str(self.path))  # the kernel accepts or refuses at once
        except BlockingIOError as err:
            connected.close()
            raise DeadlineExceeded("the Docker Engine does not accept connections") from err
        except OSError as err:
            connected.close()
            raise Unavailable(
                f"cannot connect to the Docker Engine at {self.path}: {err.strerror}"
            ) from err
        loop = asyncio.get_running_loop()
        reader = _ResetTolerantReader(limit=CHUNK_BYTES_MAX, loop=loop)
        protocol = asyncio.StreamReaderProtocol(reader, loop=loop)
        transport, _ = await loop.create_unix_connection(lambda: protocol, sock=connected)
        return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


class _ResetTolerantReader(asyncio.StreamReader):
    """A reader that still returns what the engine has sent before a write failed."""

    def set_exception(self, exc: Exception) -> None:
        """Treat a broken connection as an ended one."""
        if isinstance(exc, BrokenPipeError | ConnectionResetError):
            self.feed_eof()
        else:
            super().set_exception(exc)


async def _send_request(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    head: bytes,
    upload: AsyncIterator[bytes] | None,
    timeout_s: float,
) -> EngineStream:
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(timeout_s) as limit:
            writer.write(head)
            await writer.drain()
            if upload is None:
                return await _read_response(reader, writer)
            # Sending has no limit; the response is due after it.
            limit.reschedule(None)
            return await _upload_and_read_response(
                reader, writer, upload, lambda: limit.reschedule(loop.time() + timeout_s)
            )
    except TimeoutError as err:
        raise DeadlineExceeded("the Docker Engine does not respond") from err
    except _CONNECTION_ERRORS as err:
        raise Unavailable("the Docker Engine closed the connection before it responded") from err


def _build_request_head(
    method: str, target: str, headers: Mapping[str, str], length: int | None
) -> bytes:
    sized = {"Transfer-Encoding": "chunked"} if length is None else {"Content-Length": str(length)}
    fields = {"Host": "docker", **sized, **headers}
    lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("ascii")


async def _read_response(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> EngineStream:
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    status_line, *lines = head.strip().split("\r\n")
    parts = status_line.split(" ", 2)
    if len(parts) < 2 or not parts[0].startswith("HTTP/1.") or not parts[1].isdecimal():
        raise PeerMisbehaved("the program on the Docker Engine's socket does not speak HTTP")
    fields = (line.partition(":") for line in lines)
    return EngineStream(
        reader, writer, int(parts[1]), {n.strip().lower(): v.strip() for n, _, v in fields}
    )


async def _upload_and_read_response(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    upload: AsyncIterator[bytes],
    on_sent: Callable[[], None],
) -> EngineStream:
    """Send the upload and read the response, which comes early if the engine refuses."""
    sending = asyncio.create_task(_send_chunked_body(writer, upload))
    receiving = asyncio.create_task(_read_response(reader, writer))
    try:
        await asyncio.wait({sending, receiving}, return_when=asyncio.FIRST_COMPLETED)
        if not receiving.done():
            # A broken pipe means that the engine has responded and hung up.
            with contextlib.suppress(OSError):
                sending.result()
            on_sent()
        return await receiving
    finally:
        await cancel_and_discard(sending, receiving)


async def _send_chunked_body(writer: asyncio.StreamWriter, upload: AsyncIterator[bytes]) -> None:
    """Send an upload in chunks."""
    async for piece in upload:
        if piece:
            writer.write(b"%x\r\n%b\r\n" % (len(piece), piece))
            await writer.drain()
    writer.write(b"0\r\n\r\n")
    await writer.drain()
