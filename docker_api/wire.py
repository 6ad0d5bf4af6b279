"""Reads the Docker API's HTTP requests, and sends its responses.

A request keeps its raw bytes, so that it can be proxied unchanged.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self, TypeAlias

import h11  # noqa: TID251 - a proxy needs raw bytes, keep-alive and hijacking

from dray.errors import InvalidRequest
from dray.utils.timeouts import cancel_and_wait

MalformedRequest: TypeAlias = h11.RemoteProtocolError

CHUNK_BYTES: Final = 65_536  # per read, so that a slow reader applies backpressure
HEADER_BYTES_MAX: Final = 1_048_576  # as the engine's; `docker build` sends all credentials in it
_BODY_BYTES_MAX: Final = 16_777_216  # of a request that the cluster serves

_JSON_HEADERS = {"Content-Type": "application/json"}
_DRAIN_TIMEOUT_S: Final = 10.0  # for a client to notice an early response while it is still sending


class IncomingRequest:
    """One HTTP request from a client.

    Attributes:
        parser: The connection's HTTP state, which also frames the response.
        method: "GET" …
        uri: The path and query as sent.
        headers: By lower-case name.
        is_complete: Whether the request has been received completely.
        trailing_data: Bytes after its end: the next request, or data of a hijacked connection.
    """

    def __init__(self) -> None:
        self.parser = h11.Connection(h11.SERVER, max_incomplete_event_size=HEADER_BYTES_MAX)
        self.method = self.uri = ""
        self.headers: dict[str, str] = {}
        self.is_complete = False
        self.trailing_data = b""
        self._unforwarded_bytes = bytearray()
        self._body = bytearray()

    @classmethod
    async def read(cls, reader: asyncio.StreamReader, begun: bytes) -> Self | None:
        """Read the next request at least up to its headers; None if the client has closed.

        Args:
            begun: Bytes of the request that were already read.

        Raises:
            MalformedRequest: It is not valid HTTP/1.1.
        """
        incoming = cls()
        data = begun or await reader.read(CHUNK_BYTES)
        while data:
            incoming.feed(data)
            if incoming.method:
                return incoming
            data = await reader.read(CHUNK_BYTES)
        return None

    def feed(self, data: bytes) -> None:
        """Take bytes from the client.

        Raises:
            MalformedRequest: They are no HTTP/1.1.
        """
        self.parser.receive_data(data)
        while True:
            match self.parser.next_event():
                case h11.Request() as request:
                    self.method, self.uri = request.method.decode(), request.target.decode()
                    self.headers = {
                        name.decode(): value.decode("latin-1") for name, value in request.headers
                    }
                case h11.Data() as piece:
                    if len(self._body) <= _BODY_BYTES_MAX:
                        self._body += piece.data
                case h11.EndOfMessage():
                    self.is_complete = True
                    self.trailing_data = self.parser.trailing_data[0]
                    break
                case _:  # more is needed
                    break
        self._unforwarded_bytes += data[: len(data) - len(self.trailing_data)]

    def change_uri(self, uri: str) -> None:
        """Rewrite the path and query for proxying; call this before `take_unforwarded_bytes`."""
        self._unforwarded_bytes = self._unforwarded_bytes.replace(
            self.uri.encode(), uri.encode(), 1
        )
        self.uri = uri

    def strip_to_head(self, header_names: Iterable[str]) -> None:
        """Reduce a complete request to its request line and these headers, for proxying."""
        assert self.is_complete
        assert self.parser.their_http_version is not None
        kept = {name: self.headers[name] for name in header_names if name in self.headers}
        self.headers = {"host": "docker", **kept}
        line = f"{self.method} {self.uri} HTTP/{self.parser.their_http_version.decode()}\r\n"
        fields = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items())
        self._unforwarded_bytes = bytearray(f"{line}{fields}\r\n", "latin-1")

    def take_unforwarded_bytes(self) -> bytes:
        """Return the raw bytes that are not forwarded yet, and discard the buffered body."""
        data = bytes(self._unforwarded_bytes)
        self._unforwarded_bytes.clear()
        self._body.clear()
        return data

    async def read_body(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
        """Read the request to its end, and return its body.

        Raises:
            InvalidRequest: It is too long, or malformed.
            ConnectionError: The client has gone.
        """
        if self.parser.they_are_waiting_for_100_continue:
            proceed = h11.InformationalResponse(status_code=100, headers=[])
            writer.write(self.parser.send(proceed) or b"")
        while not self.is_complete:
            if len(self._body) > _BODY_BYTES_MAX:
                raise InvalidRequest(f"the request body is larger than {_BODY_BYTES_MAX} bytes")
            data = await reader.read(CHUNK_BYTES)
            if not data:
                raise ConnectionError("the request is incomplete")
            try:
                self.feed(data)
            except h11.RemoteProtocolError as error:
                raise InvalidRequest(f"malformed request: {error}") from error
        return bytes(self._body)


@dataclass(frozen=True, slots=True)
class Reply:
    """A complete response: body, HTTP status and headers."""

    body: bytes
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=lambda: _JSON_HEADERS)


@dataclass(frozen=True, slots=True)
class StreamReply:
    """A streaming response: its chunks, each sent immediately, and its content type."""

    chunks: AsyncGenerator[bytes]
    content_type: str


HandlerResult: TypeAlias = Reply | StreamReply | None
"""A handler's result; None means that the request is proxied to the engine."""


def json_reply(value: Any, status: int = 200) -> Reply:
    """Return a JSON response."""
    return Reply(json.dumps(value, separators=(",", ":")).encode() + b"\n", status)


def error_reply(status: int, message: str) -> Reply:
    """Return an error response in Docker's format."""
    return json_reply({"message": message}, status)


async def drain_client(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Half-close the connection, and discard input until the client closes it.

    A client that is still sending when the connection closes reports a broken pipe instead of the
    response.
    """
    writer.write_eof()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_DRAIN_TIMEOUT_S):
            while await reader.read(CHUNK_BYTES):
                pass


async def send_response(
    response: Reply | StreamReply,
    request: IncomingRequest,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> bool:
    """Send a response; return whether the connection may have another request."""
    parser = request.parser
    if isinstance(response, Reply):
        headers = [*response.headers.items(), ("Content-Length", str(len(response.body)))]
    else:
        headers = [("Content-Type", response.content_type)]
    if not request.is_complete:
        headers.append(("Connection", "close"))
    status = response.status if isinstance(response, Reply) else 200
    writer.write(parser.send(h11.Response(status_code=status, headers=headers)) or b"")
    if isinstance(response, Reply):
        if request.method != "HEAD":
            writer.write(parser.send(h11.Data(data=response.body)) or b"")
    else:
        await _send_stream(response.chunks, request, reader, writer)
    writer.write(parser.send(h11.EndOfMessage()) or b"")
    await writer.drain()
    return request.is_complete and parser.our_state is h11.DONE


async def _send_stream(
    chunks: AsyncGenerator[bytes],
    request: IncomingRequest,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> None:
    """Send chunks as they arrive, until they end or the client disconnects."""

    async def send() -> None:
        async with contextlib.aclosing(chunks):
            async for chunk in chunks:
                writer.write(request.parser.send(h11.Data(data=chunk)) or b"")
                await writer.drain()

    async def watch() -> None:
        while not request.trailing_data:
            request.trailing_data = await reader.read(CHUNK_BYTES)
            if not request.trailing_data:
                raise ConnectionError("the client has disconnected")

    await writer.drain()
    sending, watching = asyncio.create_task(send()), asyncio.create_task(watch())
    try:
        await asyncio.wait({sending, watching}, return_when=asyncio.FIRST_COMPLETED)
        if watching.done():
            watching.result()
        await sending
    finally:
        await cancel_and_wait(sending, watching)


async def reject_malformed_request(
    writer: asyncio.StreamWriter, error: h11.RemoteProtocolError
) -> None:
    """Send an error response to a malformed HTTP request."""
    parser = h11.Connection(h11.SERVER)
    reply = error_reply(error.error_status_hint, f"malformed request: {error}")
    headers = [("Connection", "close"), ("Content-Length", str(len(reply.body)))]
    writer.write(parser.send(h11.Response(status_code=reply.status, headers=headers)) or b"")
    writer.write(parser.send(h11.Data(data=reply.body)) or b"")
    await writer.drain()
