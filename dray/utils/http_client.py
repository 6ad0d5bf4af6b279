"""Sends one HTTP/1.1 request over TCP, TLS, a Unix socket or a relay into a container, using h11.

The caller sets the timeout.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import Final, TypeAlias

import h11  # noqa: TID251 - this module wraps it

HttpError: TypeAlias = h11.ProtocolError
"""The request is malformed, or the response is cut off or not HTTP."""

_READ_CHUNK_BYTES: Final = 65_536
_RESPONSE_HEADERS_BYTES_MAX: Final = 1_048_576


@dataclass(frozen=True, slots=True)
class Transport:
    """A byte stream to a peer; `receive` returns no bytes once the peer has closed it."""

    send: Callable[[bytes], Awaitable[None]]
    receive: Callable[[], Awaitable[bytes]]

    @classmethod
    def from_streams(cls, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Transport:
        """Return the transport of an asyncio connection."""

        async def send(data: bytes) -> None:
            writer.write(data)  # no drain: a server may respond before it has read the whole body

        return cls(send, lambda: reader.read(_READ_CHUNK_BYTES))

    @classmethod
    def from_socket(cls, connection: socket.socket, read_bytes: int) -> Transport:
        """Return the transport of a non-blocking socket."""
        loop = asyncio.get_running_loop()
        return cls(
            lambda data: loop.sock_sendall(connection, data),
            lambda: loop.sock_recv(connection, read_bytes),
        )


class HttpResponse:
    """A response whose body is still unread; reading it raises what `send_request` raises.

    Attributes:
        status: The status code.
        reason: The reason phrase.
        headers: The headers, by lower-case name.
    """

    def __init__(self, head: h11.Response, parser: h11.Connection, transport: Transport) -> None:
        self.status = head.status_code
        self.reason = head.reason.decode("latin-1")
        self.headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        self._parser = parser
        self._transport = transport

    async def chunks(self) -> AsyncGenerator[bytes]:
        """Yield the body as it arrives."""
        while isinstance(event := await read_event(self._parser, self._transport), h11.Data):
            yield bytes(event.data)

    async def read(self, bytes_max: int) -> bytes:
        """Return the body, or its first `bytes_max` bytes if it is longer."""
        body = bytearray()
        async with aclosing(self.chunks()) as chunks:
            async for chunk in chunks:
                body += chunk
                if len(body) >= bytes_max:
                    break
        del body[bytes_max:]
        return bytes(body)


@asynccontextmanager
async def connect(
    address: tuple[str, int] | str,
    tls: ssl.SSLContext | None = None,
    *,
    server_name: str | None = None,
) -> AsyncGenerator[Transport]:
    """Connect to a host and port, or to the path of a Unix socket, for one request.

    Args:
        server_name: The name that the certificate must have, if `address` is its IP address.
    """
    if isinstance(address, str):
        reader, writer = await asyncio.open_unix_connection(address, ssl=tls)
    else:
        reader, writer = await asyncio.open_connection(
            *address, ssl=tls, server_hostname=server_name
        )
    try:
        yield Transport.from_streams(reader, writer)
    finally:
        writer.transport.abort()  # closing TLS would wait for the server


async def send_request(
    transport: Transport,
    method: str,
    target: str,
    headers: Iterable[tuple[str, str]],
    body: bytes = b"",
) -> HttpResponse:
    """Send a request with `Connection: close`, and wait for the head of its response.

    Args:
        transport: A stream that no request has used yet.
        target: The path and query, already quoted.
        headers: They must include `Host`; `Content-Length` is added.

    Raises:
        HttpError: The request is malformed, or the response is cut off or not HTTP.
        OSError: The connection failed.
    """
    parser = h11.Connection(h11.CLIENT, max_incomplete_event_size=_RESPONSE_HEADERS_BYTES_MAX)
    fields = [*headers, ("Connection", "close")]
    if body:
        fields.append(("Content-Length", str(len(body))))
    request = h11.Request(method=method, target=target, headers=fields)
    events = (request, h11.Data(body), h11.EndOfMessage())
    await transport.send(b"".join(parser.send(event) or b"" for event in events))
    while isinstance(event := await read_event(parser, transport), h11.InformationalResponse):
        pass
    assert isinstance(event, h11.Response), event  # h11 raises for anything else
    return HttpResponse(event, parser, transport)


async def read_event(parser: h11.Connection, transport: Transport) -> object:
    """Return the parser's next event, receiving as much as it needs."""
    while (event := parser.next_event()) is h11.NEED_DATA:
        parser.receive_data(await transport.receive())
    return event
