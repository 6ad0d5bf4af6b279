"""The HTTP client frames requests, and reads responses however they are split or framed."""

from __future__ import annotations

import h11
import pytest

from dray.utils.http_client import HttpResponse, Transport, send_request


async def exchange(response: bytes, body: bytes = b"") -> tuple[bytes, HttpResponse]:
    """Send a request to a server that responds one byte at a time; return both sides."""
    sent = bytearray()
    pieces = (response[index : index + 1] for index in range(len(response)))

    async def send(data: bytes) -> None:
        sent.extend(data)

    async def receive() -> bytes:
        return next(pieces, b"")

    received = await send_request(Transport(send, receive), "POST", "/a", [("Host", "h")], body)
    return bytes(sent), received


async def test_a_request_sends_length_and_connection_close_and_parses_the_response() -> None:
    """The server also learns that no other request follows."""
    sent, response = await exchange(b"HTTP/1.1 400 Bad Request\r\nX-Id: 1\r\n\r\n", b"{}")
    assert sent == (
        b"POST /a HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}"
    )
    assert (response.status, response.reason, response.headers) == (
        400,
        "Bad Request",
        {"x-id": "1"},
    )


@pytest.mark.parametrize(
    "raw",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n\r\nhello",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\nhello",
    ],
    ids=["length", "chunked", "until closed", "after 100"],
)
@pytest.mark.parametrize(("bytes_max", "expected"), [(100, b"hello"), (3, b"hel")])
async def test_a_body_is_read_up_to_the_limit(raw: bytes, bytes_max: int, expected: bytes) -> None:
    """The framing is not part of it."""
    _, response = await exchange(raw)
    assert (response.status, await response.read(bytes_max)) == (200, expected)


@pytest.mark.parametrize(
    "raw", [b"", b"HTTP/1.1 200", b"SSH-2.0\r\n\r\n", b"HTTP/1.1 101 Switching\r\n\r\n"]
)
async def test_an_empty_truncated_or_non_http_response_is_a_protocol_error(raw: bytes) -> None:
    """The server closes early, or does not respond with HTTP."""
    with pytest.raises(h11.RemoteProtocolError):
        await exchange(raw)


async def test_a_cut_off_body_is_an_error() -> None:
    """It is never taken for a short one."""
    _, response = await exchange(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhe")
    with pytest.raises(h11.RemoteProtocolError):
        await response.read(100)
