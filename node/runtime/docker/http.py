"""Sends HTTP/1.1 requests to the Docker Engine's Unix socket, using h11.

Each request has its own connection, which closes when its context exits. A response may last for
hours (events, logs, exec sessions); only a few hundred KiB of it are buffered. An upgraded
connection can be written to and half-closed.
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

import h11  # noqa: TID251 - dray.utils.http_client neither uploads streams nor upgrades

from dray.errors import DeadlineExceeded, PeerMisbehaved, Unavailable
from dray.node.runtime.docker.core.create_request import JsonObject
from dray.node.system.signals import cancel_and_discard

CHUNK_BYTES_MAX: Final = 64 * 1024
ERROR_BODY_BYTES_MAX: Final = 64 * 1024
LINE_BYTES_MAX: Final = 1024 * 1024  # an event carries all labels of its container


class EngineStream:
    """An engine response whose body is read incrementally.

    Attributes:
        status: HTTP status.
        headers: By lower-case name.
    """

    def __init__(
        self,
        head: h11.Response | h11.InformationalResponse,
        parser: h11.Connection,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self.status = head.status_code
        self.headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        self._parser = parser
        self._reader = reader
        self._writer = writer
        self._is_upgraded = parser.their_state is h11.SWITCHED_PROTOCOL
        # Output may have arrived together with the head.
        self._buffer = bytearray(parser.trailing_data[0] if self._is_upgraded else b"")

    async def read(self, bytes_max: int = CHUNK_BYTES_MAX) -> bytes:
        """Return the next bytes, at least one and at most `bytes_max`, or nothing at the end.

        Raises:
            Unavailable: The connection broke.
        """
        if not self._buffer:
            data = await self._receive()
            if len(data) <= bytes_max:
                return data
            self._buffer += data
        return self._pop_buffered(bytes_max)

    def _pop_buffered(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[: len(data)]
        return data

    async def _receive(self) -> bytes:
        try:
            if self._is_upgraded:
                return await self._reader.read(CHUNK_BYTES_MAX)
            if self._parser.their_state not in (h11.SEND_BODY, h11.ERROR):
                return b""
            event = await _read_event(self._parser, self._reader)
        except OSError as err:
            raise Unavailable("the connection to the Docker Engine broke") from err
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    async def read_exactly(self, size: int) -> bytes:
        """Return `size` bytes, or fewer when the stream ends before."""
        while len(self._buffer) < size and (piece := await self._receive()):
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
            piece = await self._receive()
            if not piece:
                return self._pop_buffered(searched)
            self._buffer += piece
        return self._pop_buffered(end + 1)

    async def read_line_up_to(self, size: int) -> bytes:
        r"""Return up to `size` bytes, fewer when they end with "\n" or the stream ends."""
        searched = 0
        while (end := self._buffer.find(b"\n", searched, size)) < 0 and len(self._buffer) < size:
            searched = len(self._buffer)
            piece = await self._receive()
            if not piece:
                break
            self._buffer += piece
        return self._pop_buffered(size if end < 0 else end + 1)

    async def peek(self, size: int) -> bytes:
        """Return the next `size` bytes, fewer at the end, and leave them to be read."""
        while len(self._buffer) < size and (piece := await self._receive()):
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


async def _read_event(parser: h11.Connection, reader: asyncio.StreamReader) -> object:
    """Return the next part of a response.

    Raises:
        OSError: The connection broke, or was closed before the response's end.
        PeerMisbehaved: The response is malformed.
    """
    try:
        while (event := parser.next_event()) is h11.NEED_DATA:
            parser.receive_data(await reader.read(CHUNK_BYTES_MAX))
    except h11.RemoteProtocolError as err:
        _, is_closed = parser.trailing_data
        if is_closed:
            raise ConnectionResetError from err
        raise PeerMisbehaved(
            "the program on the Docker Engine's socket does not speak HTTP"
        ) from err
    return event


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
        fields = {"Host": "docker", **(headers or {})}
        if body is not None:
            fields["Content-Type"] = "application/json"
        if upload is None:
            fields["Content-Length"] = str(len(data))
        else:
            fields["Transfer-Encoding"] = "chunked"
        request = h11.Request(method=method, target=target, headers=list(fields.items()))
        timeout_s = self.answer_timeout_s if answer_timeout_s is None else answer_timeout_s
        reader, writer = await self._connect()
        self._open_writers.add(writer)
        try:
            yield await _send_request(reader, writer, request, data, upload, timeout_s)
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
    request: h11.Request,
    data: bytes,
    upload: AsyncIterator[bytes] | None,
    timeout_s: float,
) -> EngineStream:
    loop = asyncio.get_running_loop()
    parser = h11.Connection(h11.CLIENT, max_incomplete_event_size=CHUNK_BYTES_MAX)
    try:
        async with asyncio.timeout(timeout_s) as limit:
            if upload is None:
                await _send_events(parser, writer, request, h11.Data(data), h11.EndOfMessage())
                return await _read_response(parser, reader, writer)
            await _send_events(parser, writer, request)
            # Sending has no limit; the response is due after it.
            limit.reschedule(None)
            return await _upload_and_read_response(
                parser, reader, writer, upload, lambda: limit.reschedule(loop.time() + timeout_s)
            )
    except TimeoutError as err:
        raise DeadlineExceeded("the Docker Engine does not respond") from err
    except OSError as err:
        raise Unavailable("the Docker Engine closed the connection before it responded") from err


async def _send_events(
    parser: h11.Connection, writer: asyncio.StreamWriter, *events: h11.Event
) -> None:
    writer.write(b"".join(parser.send(event) or b"" for event in events))
    await writer.drain()


async def _read_response(
    parser: h11.Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> EngineStream:
    head = await _read_event(parser, reader)
    while parser.their_state is h11.SEND_RESPONSE:  # after an interim response, such as 100
        head = await _read_event(parser, reader)
    assert isinstance(head, h11.Response | h11.InformationalResponse), head
    return EngineStream(head, parser, reader, writer)


async def _upload_and_read_response(
    parser: h11.Connection,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    upload: AsyncIterator[bytes],
    on_sent: Callable[[], None],
) -> EngineStream:
    """Send the upload and read the response, which comes early if the engine refuses."""
    sending = asyncio.create_task(_send_upload(parser, writer, upload))
    receiving = asyncio.create_task(_read_response(parser, reader, writer))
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


async def _send_upload(
    parser: h11.Connection, writer: asyncio.StreamWriter, upload: AsyncIterator[bytes]
) -> None:
    async for piece in upload:
        if piece:  # an empty chunk would end the body
            await _send_events(parser, writer, h11.Data(piece))
    await _send_events(parser, writer, h11.EndOfMessage())
