"""Talks HTTP to the local Docker Engine, both as a transparent proxy and as a client."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import h11  # noqa: TID251 - finds the end of a response that is proxied byte for byte

from dray.docker_api.wire import CHUNK_BYTES, HEADER_BYTES_MAX, IncomingRequest
from dray.errors import InvalidRequest, PeerMisbehaved, Unavailable
from dray.utils.http_client import HttpResponse, Transport, send_request
from dray.utils.timeouts import cancel_and_wait

_REPLY_BYTES_MAX: Final = 67_108_864  # for our own requests: network lists, `/info`


@dataclass(frozen=True, slots=True)
class EngineReply:
    """An engine response: status, headers by lower-case name, and body."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        """Return the body's content.

        Raises:
            PeerMisbehaved: It is not JSON.
        """
        try:
            return json.loads(self.body)
        except ValueError as error:
            raise PeerMisbehaved("the Docker Engine's response is not JSON") from error


class _ResponseTracker:
    """Parses a proxied response to find where it ends."""

    def __init__(self, request: IncomingRequest) -> None:
        self.is_complete = False
        self.tunnel_started = asyncio.Event()  # raw bytes both ways until one side closes
        self._has_body = request.method != "HEAD"
        self._parser = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEADER_BYTES_MAX)
        headers = [("host", "engine")]
        headers += [
            (name, value) for name, value in request.headers.items() if name in _UPGRADE_HEADERS
        ]
        with contextlib.suppress(h11.LocalProtocolError):  # the parser only decides on keep-alive
            self._parser.send(
                h11.Request(method=request.method, target=request.uri, headers=headers)
            )
            self._parser.send(h11.EndOfMessage())

    @property
    def can_keep_alive(self) -> bool:
        """Whether the connection can have another request."""
        return self.is_complete and self._parser.their_state is h11.DONE

    def feed(self, data: bytes) -> None:
        """Parse the next bytes of the response."""
        if self.tunnel_started.is_set():
            return
        try:
            self._parser.receive_data(data)
            while not self.is_complete and self._handle_event(self._parser.next_event()):
                pass
        except h11.ProtocolError:  # tunnel it: the client may understand it
            self.tunnel_started.set()

    def _handle_event(self, event: object) -> bool:
        """Handle one parser event; return whether to fetch another."""
        match event:
            case h11.InformationalResponse(status_code=101):
                self.tunnel_started.set()
            case h11.Response() as response:
                if self._has_body and _is_close_delimited(response):
                    self.tunnel_started.set()
            case h11.EndOfMessage():
                self.is_complete = True
            case h11.Data() | h11.InformationalResponse():
                pass
            case _:
                return False
        return not self.tunnel_started.is_set()


_UPGRADE_HEADERS: Final = frozenset({"connection", "upgrade"})


def _is_close_delimited(response: h11.Response) -> bool:
    """Return whether only closing the connection ends the body, as in a non-upgraded stream."""
    names = {name for name, _ in response.headers}
    is_framed = b"content-length" in names or b"transfer-encoding" in names
    return not is_framed and response.status_code not in (204, 304)


class EngineProxy:
    """The Docker Engine behind a Unix socket."""

    def __init__(self, path: str) -> None:
        """Use the socket at `path`, with a new connection for each request."""
        self._path = path

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            return await asyncio.open_unix_connection(self._path)
        except OSError as error:
            raise Unavailable(
                f"cannot connect to the Docker Engine at {self._path}: {error.strerror or error}",
                hint="start it, or name its socket with --docker-host",
            ) from error

    # --- pass through ---

    async def proxy_request(
        self,
        request: IncomingRequest,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        may_tunnel: bool = True,
    ) -> bool:
        """Proxy a request and its response byte for byte, including hijacked connections.

        Without `may_tunnel`, nothing that the client sends after the request reaches the engine.

        Returns:
            Whether the client's connection can have another request.

        Raises:
            Unavailable: The engine does not respond.
            OSError: The client or the engine has gone.
        """
        from_engine, to_engine = await self._connect()
        tracker = _ResponseTracker(request)
        is_tunnel = tracker.tunnel_started if may_tunnel else asyncio.Event()
        sending = asyncio.create_task(_forward_request(request, reader, to_engine, is_tunnel))
        try:
            while not tracker.is_complete and (data := await from_engine.read(CHUNK_BYTES)):
                writer.write(data)
                await writer.drain()
                tracker.feed(data)
        finally:
            await cancel_and_wait(sending)
            to_engine.close()
        # The engine may close before it has read the request.
        with contextlib.suppress(asyncio.CancelledError, OSError):
            sending.result()
        return tracker.can_keep_alive and request.is_complete

    # --- the server's own requests ---

    async def request(
        self, method: str, uri: str, headers: Mapping[str, str] | None = None
    ) -> EngineReply:
        """Send a request without a body and return the engine's response.

        Raises:
            Unavailable: It does not respond.
            PeerMisbehaved: Its response is too long, or no HTTP.
        """
        async with self._open_request(method, uri, headers or {}) as response:
            content = await response.read(_REPLY_BYTES_MAX + 1)
        if len(content) > _REPLY_BYTES_MAX:
            raise PeerMisbehaved(f"the Docker Engine's response to {uri} is too large")
        return EngineReply(response.status, response.headers, content)

    async def stream_lines(self, uri: str) -> AsyncGenerator[bytes]:
        """Yield the lines of a stream, each with its end.

        Raises:
            InvalidRequest: The engine refuses.
            Unavailable: It does not respond.
        """
        rest = b""
        async with (
            self._open_request("GET", uri, {}) as response,
            contextlib.aclosing(response.chunks()) as pieces,
        ):
            async for piece in pieces:
                if response.status >= 400:
                    raise InvalidRequest(_parse_error_message(piece))
                *complete, rest = (rest + piece).split(b"\n")
                for line in complete:
                    yield line + b"\n"
                if len(rest) > HEADER_BYTES_MAX:
                    raise PeerMisbehaved("a line of the engine's events is too long")

    @contextlib.asynccontextmanager
    async def _open_request(
        self, method: str, uri: str, headers: Mapping[str, str]
    ) -> AsyncGenerator[HttpResponse]:
        reader, writer = await self._connect()
        fields = [("Host", "docker"), *headers.items()]
        try:
            transport = Transport.from_streams(reader, writer)
            yield await send_request(transport, method, uri, fields)
        except h11.ProtocolError as error:
            raise PeerMisbehaved(
                f"the Docker Engine closed the connection early: {error}"
            ) from error
        except OSError as error:
            raise Unavailable(f"the Docker Engine closed the connection: {error}") from error
        finally:
            writer.close()


def _parse_error_message(body: bytes) -> str:
    """Return the message of an engine's error response."""
    try:
        return str(json.loads(body)["message"])
    except ValueError, KeyError, TypeError:
        return body.decode(errors="replace")[:1000]


async def _forward_request(
    request: IncomingRequest,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    is_tunnel: asyncio.Event,
) -> None:
    """Forward a request to the engine, then the client's further bytes if it becomes a tunnel.

    A client's half-close is forwarded too, so that the engine cancels the operation.
    """
    data = request.take_unforwarded_bytes()
    while True:
        writer.write(data)
        await writer.drain()
        if request.is_complete:
            break
        if not (data := await reader.read(CHUNK_BYTES)):
            writer.write_eof()
            return
        try:
            request.feed(data)
        except h11.RemoteProtocolError:
            writer.transport.abort()  # it would wait for the rest
            raise
        data = request.take_unforwarded_bytes()
    while not is_tunnel.is_set():
        if request.trailing_data:
            await is_tunnel.wait()  # until then it may be the next request
        elif data := await reader.read(CHUNK_BYTES):
            request.trailing_data = data
        else:
            writer.write_eof()
            return
    data, request.trailing_data = request.trailing_data, b""
    while True:
        writer.write(data)
        await writer.drain()
        if not (data := await reader.read(CHUNK_BYTES)):
            break
    writer.write_eof()
