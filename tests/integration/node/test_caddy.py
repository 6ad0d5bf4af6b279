"""A real proxy does with requests what a route says."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import re
import ssl
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Final

import grpc
import pytest

from dray.cluster.ingress import REQUESTS
from dray.cluster.node_messages import IngressConfig, IngressTarget
from dray.model import IngressRoute, IngressScheme
from dray.node.features.ingress.core import caddy
from dray.node.features.ingress.core.requests import RequestCounter
from tests.support.builders import task_id
from tests.support.servers.caddy import SERVICE, run_proxy

PASSWORD: Final = "$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"  # of "secret"
UPGRADED: Final = (
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
)
LONG: Final = "x" * 1_000


async def _serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer one request with what was asked for, and much text; a WebSocket with what it says."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    if head.startswith("GET /hang "):
        await reader.read()
        writer.close()
        return
    if "Upgrade: websocket" in head:
        writer.write(UPGRADED + b"\r\n")
        writer.write(await reader.readexactly(5))
        await writer.drain()
        writer.close()
        return
    body = f"{head.split(' ')[1]} {LONG}"
    fields = f"Content-Type: text/plain\r\nContent-Length: {len(body)}\r\nConnection: close"
    writer.write(f"HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{body}".encode())
    await writer.drain()
    writer.close()


@contextlib.asynccontextmanager
async def _proxy(
    caddy_program: str,
    routes: tuple[IngressRoute, ...],
    directory: Path,
    named: tuple[str, ...] = ("127.0.0.1",),
) -> AsyncIterator[Mapping[str, int]]:
    """Run a proxy with these routes, which lead to `named`; yield its ports by scheme."""
    config = IngressConfig(tuple(IngressTarget(SERVICE, "127.0.0.1", route) for route in routes))
    async with run_proxy(caddy_program, config, directory, named) as proxy:
        yield proxy.ports


async def _asked(url: str, port: int, *flags: str) -> str:
    """Return headers and body of an answer, once the proxy runs."""
    host = re.split("[/:]+", url)[1]
    where = url.replace(host, f"{host}:{port}", 1)
    process = await asyncio.create_subprocess_exec(
        *("curl", "-sik", "--retry", "40", "--retry-connrefused", "--retry-delay", "0"),
        *("--resolve", f"{host}:{port}:127.0.0.1", *flags, where),
        stdout=asyncio.subprocess.PIPE,
    )
    return (await process.communicate())[0].decode(errors="replace")


async def _through_websocket(port: int, said: bytes) -> bytes:
    """Return what comes back through a connection that was upgraded."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", port, ssl=context, server_hostname="a.test"
    )
    asked = (
        "GET /socket HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
    )
    writer.write(asked.encode())
    assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
    writer.write(said)
    answer = await reader.readexactly(len(said))
    writer.close()
    return answer


@pytest.mark.parametrize("shared_from", [1, 100])
async def test_route_options_are_applied_and_requests_are_counted_per_route(
    caddy_program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared_from: int
) -> None:
    """Each option does its work, and leaves other routes alone; also where many share a handler."""
    monkeypatch.setattr(caddy, "SHARED_HANDLER_ROUTES_MIN", shared_from)
    server = await asyncio.start_server(_serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    routes = (
        IngressRoute("a.test", port, redirect_from=("www.a.test",)),
        IngressRoute("a.test", port, "/api", strip_path=True, headers=(("X-Shop", "5 %"),)),
        IngressRoute("a.test", port, "/private", users=(("ann", PASSWORD),)),
        IngressRoute("a.test", port, "/small", body_bytes_max=10, sticky=True, timeout_s=5.0),
        IngressRoute("a.test", port, "/packed", compress=True),
        IngressRoute("a.test", port, "/grpc", grpc=True),
        IngressRoute("b.test", port, scheme=IngressScheme.HTTP),
    )
    async with server, _proxy(caddy_program, routes, tmp_path) as ports:
        secure = ports["https"]
        plain = await _asked("https://a.test/x?y", secure)
        assert " 200" in plain.split("\r\n")[0]
        assert f"/x?y {LONG}" in plain
        assert "X-Shop" not in plain
        assert plain.startswith("HTTP/2 ")
        assert await _through_websocket(secure, b"hello") == b"hello"
        api = await _asked("https://a.test/api/x", secure)
        assert "X-Shop: 5 %".lower() in api.lower()
        assert f"\r\n\r\n/x {LONG}" in api
        assert " 401" in (await _asked("https://a.test/private", secure)).split("\r\n")[0]
        passed = await _asked("https://a.test/private", secure, "-u", "ann:secret")
        assert " 200" in passed.split("\r\n")[0]
        small = await _asked("https://a.test/small", secure)
        assert "set-cookie: replica-shop-web=" in small.lower()
        packed = await _asked("https://a.test/packed", secure, "-H", "Accept-Encoding: gzip")
        assert "content-encoding: gzip" in packed.lower()
        moved = await _asked("https://www.a.test/x?y", secure)
        assert "location: https://a.test/x?y\r\n" in moved.lower()
        assert "/x " in await _asked("http://b.test/x", ports["http"])
        assert " 308" in (await _asked("http://a.test/x", ports["http"])).split("\r\n")[0]
    assert '"uri":"/x?y"' in await asyncio.to_thread((tmp_path / "access.log").read_text)
    counter = RequestCounter()
    log = await asyncio.to_thread((tmp_path / REQUESTS).read_bytes)
    counter.consume_log_chunk(
        log, lambda _, address: task_id(1) if address == "127.0.0.1" else None
    )
    counted = {(each.url, each.task_id): each.requests for each in counter.route_counts()}
    assert counted["https://a.test", task_id(1)] == 2
    assert counted["https://a.test/api", task_id(1)] == 1


async def test_a_repeated_upstream_address_gets_more_requests(
    caddy_program: str, tmp_path: Path
) -> None:
    """So each revision gets its share in a canary update."""

    async def other(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: close\r\n\r\nnew\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(_serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    newest = await asyncio.start_server(other, "127.0.0.2", port)
    route = IngressRoute("b.test", port, scheme=IngressScheme.HTTP)
    named = ("127.0.0.1", "127.0.0.1", "127.0.0.1", "127.0.0.2")
    async with server, newest, _proxy(caddy_program, (route,), tmp_path, named) as ports:
        answers = await _asked("http://b.test/[1-200]", ports["http"])
        assert 25 < answers.count("\r\nnew\n") < 75  # 50 are expected; 100 if each counted once


@pytest.fixture
def collect_garbage() -> Iterator[None]:
    """Free gRPC's objects after the test: they take a lock, which would block a later loop."""
    yield
    gc.collect()


@pytest.mark.usefixtures("collect_garbage")
async def test_failures_without_a_5xx_status_are_counted(
    caddy_program: str, tmp_path: Path
) -> None:
    """A hang and a gRPC fault fail; a WebSocket, which Caddy 2.6 logs like a hang, succeeds."""

    async def call(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        if request == b"trailer":
            await context.send_initial_metadata(())
        if request != b"ok":
            code = grpc.StatusCode.NOT_FOUND if request == b"absent" else grpc.StatusCode.INTERNAL
            await context.abort(code, "refused")
        return request

    backend = grpc.aio.server()
    methods = {"Call": grpc.unary_unary_rpc_method_handler(call)}
    backend.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("rpc", methods)])
    grpc_port = backend.add_insecure_port("127.0.0.1:0")
    server = await asyncio.start_server(_serve, "127.0.0.1", 0)
    routes = (
        IngressRoute("a.test", server.sockets[0].getsockname()[1]),
        IngressRoute("a.test", grpc_port, "/rpc", grpc=True),
    )
    await backend.start()
    try:
        async with server, _proxy(caddy_program, routes, tmp_path) as ports:
            secure, body = ports["https"], tmp_path / "body"
            await _asked("https://a.test/", secure)
            await _asked("https://a.test/hang", secure, "--retry", "0", "--max-time", "2")
            await _through_websocket(secure, b"hello")
            for message in (b"ok", b"header", b"trailer", b"absent"):
                await asyncio.to_thread(body.write_bytes, len(message).to_bytes(5) + message)
                headers = ("-H", "Content-Type: application/grpc", "-H", "TE: trailers")
                flags = (*headers, "--data-binary", f"@{body}")
                await _asked("https://a.test/rpc/Call", secure, *flags)
    finally:
        await backend.stop(0)
    counter = RequestCounter()
    counter.consume_log_chunk(
        await asyncio.to_thread((tmp_path / REQUESTS).read_bytes), lambda *_: task_id(1)
    )
    assert {
        entry.url: (entry.requests, entry.errors, entry.silent_errors, entry.client_errors)
        for entry in counter.route_counts()
    } == {"https://a.test": (3, 0, 1, 0), "https://a.test/rpc": (4, 0, 2, 1)}
