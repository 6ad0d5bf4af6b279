"""The HTTP server responds once, and rejects malformed and oversized requests."""

from __future__ import annotations

from http import HTTPStatus

import pytest

from dray.utils.http_client import Transport
from dray.utils.http_server import Request, Response, serve_request

POST = b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n\r\n%b"


async def exchange(raw: bytes) -> bytes:
    """Send bytes one at a time to a server that echoes the body; return its response."""
    sent = bytearray()
    pieces = (bytes([byte]) for byte in raw)

    async def send(data: bytes) -> None:
        sent.extend(data)

    async def receive() -> bytes:
        return next(pieces, b"")

    async def echo(request: Request) -> Response:
        return Response(HTTPStatus.OK, body=b"".join([chunk async for chunk in request.chunks(2)]))

    await serve_request(Transport(send, receive), echo, timeout_s=30, head_bytes_max=100)
    return bytes(sent)


async def test_a_response_has_a_content_length() -> None:
    """A client that sends nothing gets none."""
    expected = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi"
    assert await exchange(POST % (2, b"hi")) == expected
    assert await exchange(b"") == b""


@pytest.mark.parametrize(
    ("raw", "status"),
    [(POST % (3, b"abc"), b"413"), (POST % (2, b"a"), b"400"), (b"GET /" + b"a" * 200, b"431")],
    ids=["long body", "cut-off body", "long head"],
)
async def test_an_oversized_or_truncated_request_gets_413_431_or_400(
    raw: bytes, status: bytes
) -> None:
    """The status says why."""
    assert (await exchange(raw)).split()[1] == status
