"""The HTTP server that a container with `x-dray.read_metrics` reaches."""

from __future__ import annotations

import asyncio
import gzip
import socket

import pytest

from dray.cluster.metrics import MetricsDocument
from dray.errors import NotFound, Unavailable
from dray.node.features.monitoring.endpoint import serve_requests

BODY = b"up 1\n"
COMPRESSED = gzip.compress(BODY)


async def fetch(path: str) -> MetricsDocument:
    """Answer as a leader does."""
    if path == "/down":
        raise Unavailable("no leader")
    if path not in ("/metrics", "/damaged"):
        raise NotFound("no such path")
    return MetricsDocument("text/plain", COMPRESSED if path == "/metrics" else b"not gzip")


@pytest.mark.parametrize(
    ("head", "status", "body"),
    [
        (b"GET /metrics?x=1 HTTP/1.0", 200, BODY),
        (b"GET /metrics HTTP/1.0\r\nAccept-Encoding: gzip", 200, COMPRESSED),
        (b"GET /%ff%00 HTTP/1.0", 404, b"no such path\n"),
        (b"GET /down HTTP/1.0", 503, b"no leader\n"),
        (b"GET /damaged HTTP/1.0", 503, b"the response is damaged"),
        (b"POST /metrics HTTP/1.0", 405, b""),
        (b"\x16\x03\x01", 400, b"Bad Request\n"),
    ],
    ids=["plain", "gzip", "unknown", "down", "damaged", "post", "tls"],
)
async def test_requests_get_the_expected_response_while_another_client_idles(
    head: bytes, status: int, body: bytes
) -> None:
    """A client that sends nothing delays no other, and ends with the server."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        server = asyncio.create_task(serve_requests(listener, fetch))
        idle_reader, idle_writer = await asyncio.open_connection(*listener.getsockname())
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        try:
            writer.write(head + b"\r\n\r\n")
            response = await reader.read()
        finally:
            server.cancel()
            await asyncio.wait({server})
            assert await idle_reader.read() == b""
            for each in (writer, idle_writer):
                each.close()
                await each.wait_closed()
    assert int(response.split()[1]) == status
    assert response.partition(b"\r\n\r\n")[2].startswith(body)
