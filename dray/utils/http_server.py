"""Serves one HTTP/1.1 request on an open byte stream, using h11.

The caller accepts, limits and closes the connections.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from http import HTTPStatus

import h11  # noqa: TID251 - this module wraps it

from dray.utils.http_client import Transport, read_event


@dataclass(frozen=True, slots=True)
class Response:
    """A response; `Content-Length` and `Connection: close` are added to its headers."""

    status: HTTPStatus
    headers: Sequence[tuple[str, str]] = ()
    body: bytes = b""


class Request:
    """A request whose body is still unread. The names of its headers are in lower case."""

    def __init__(self, head: h11.Request, parser: h11.Connection, transport: Transport) -> None:
        self.method = head.method
        self.target = head.target
        self.headers: Sequence[tuple[bytes, bytes]] = head.headers
        self._parser = parser
        self._transport = transport

    async def chunks(self, bytes_max: int) -> AsyncIterator[bytes]:
        """Yield the body as it arrives; a longer one aborts the handler with status 413."""
        size_bytes = 0
        while isinstance(event := await read_event(self._parser, self._transport), h11.Data):
            size_bytes += len(event.data)
            if size_bytes > bytes_max:
                raise h11.RemoteProtocolError("too large", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            yield event.data
            await asyncio.sleep(0)  # thousands of tiny chunks must not hold the event loop


async def serve_request(
    transport: Transport,
    handle: Callable[[Request], Awaitable[Response]],
    *,
    timeout_s: float,
    head_bytes_max: int = 16_384,
    reject: Callable[[HTTPStatus], Response] = Response,
) -> None:
    """Read a request, and send the response of `handle`, or of `reject` if it is malformed.

    The timeout covers all of that. A client that exceeds it, or has gone, gets no response.
    """
    parser = h11.Connection(h11.SERVER, max_incomplete_event_size=head_bytes_max)
    with contextlib.suppress(OSError):  # includes the timeout
        async with asyncio.timeout(timeout_s):
            try:
                request = await read_event(parser, transport)
                if not isinstance(request, h11.Request):
                    return
                response = await handle(Request(request, parser, transport))
            except h11.RemoteProtocolError as error:
                response = reject(HTTPStatus(error.error_status_hint))
            status, length = response.status, str(len(response.body))
            headers = [*response.headers, ("Content-Length", length), ("Connection", "close")]
            head = h11.Response(status_code=status, reason=status.phrase, headers=headers)
            await transport.send(parser.send(head) + response.body)
