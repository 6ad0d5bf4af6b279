"""Runs a real Caddy with dray's configuration on loopback, with replicas and a client for it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from dray.access.authority import CertificateAuthority
from dray.cluster.ingress import CONFIG, SOCKET
from dray.cluster.node_messages import IngressCertificate, IngressConfig
from dray.model import ServiceKey
from dray.node.features.ingress.core.caddy import ADMIN_HOST_HEADER, build_caddy_config
from dray.scheduler.features.ingress.pem import issue_local_certificate
from dray.utils import http_client
from tests.lab.ports import free_port
from tests.support.fakes.dns_upstream import Manner, Upstream, an_upstream

DEBIAN_CADDY: Final = "/usr/bin/caddy"
SERVICE: Final = ServiceKey("shop", "web")
SESSION: Final = "Cookie: session=ann"
TIMEOUT_S: Final = 40.0
_NOW_UNIX_S: Final = 1_800_000_000.0


@dataclass(frozen=True)
class Proxy:
    """A running proxy: its ports by scheme, and the name server that it asks for containers."""

    ports: Mapping[str, int]
    dns: Upstream


@dataclass(frozen=True)
class Message:
    """An HTTP request or response. Header names are in lower case."""

    start_line: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def status(self) -> int:
        """The status of a response."""
        return int(self.start_line.split()[1])


async def wait_until(condition: Callable[[], Awaitable[object] | object]) -> None:
    """Poll a condition, which may be a coroutine function, until it holds."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            result = condition()
            if await result if isinstance(result, Awaitable) else result:
                return
            await asyncio.sleep(0.02)


async def is_listening(port: int) -> bool:
    """Return whether a loopback port accepts connections."""
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except ConnectionError:
        return False
    writer.close()
    return True


def listen_on_loopback(config: dict[str, Any], ports: Mapping[str, int]) -> dict[str, Any]:
    """Move a Caddy configuration's servers to these loopback ports."""
    for scheme, port in ports.items():
        config["apps"]["http"]["servers"][scheme]["listen"] = [f"127.0.0.1:{port}"]
    return config


@contextlib.asynccontextmanager
async def run_caddy(program: str, directory: Path, ports: Mapping[str, int]) -> AsyncIterator[None]:
    """Run Caddy with the directory's configuration; it logs to access.log and caddy.log there."""
    stdout = await asyncio.to_thread((directory / "access.log").open, "wb")
    stderr = await asyncio.to_thread((directory / "caddy.log").open, "wb")
    with stdout, stderr:
        process = await asyncio.create_subprocess_exec(
            *(program, "run", "--config", str(directory / CONFIG)),
            env={"HOME": str(directory)},
            stdout=stdout,
            stderr=stderr,
        )

    async def is_ready() -> bool:
        if process.returncode is not None:
            raise AssertionError(await asyncio.to_thread((directory / "caddy.log").read_text))
        return all([await is_listening(port) for port in ports.values()])

    try:
        await wait_until(is_ready)
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


@contextlib.asynccontextmanager
async def run_proxy(
    program: str, config: IngressConfig, directory: Path, addresses: Sequence[str]
) -> AsyncIterator[Proxy]:
    """Run a proxy, by default for a.test and www.a.test; services resolve to `addresses`."""
    authority = CertificateAuthority.new(_NOW_UNIX_S)
    certificates = config.certificates or tuple(
        IngressCertificate(*issue_local_certificate(authority, host, _NOW_UNIX_S), host)
        for host in ("a.test", "www.a.test")
    )
    config = replace(config, certificates=certificates, is_served=True, has_access_log=True)
    ports = {"http": free_port(), "https": free_port()}
    async with an_upstream(Manner.ANSWERS) as dns:
        dns.addresses = [*addresses]
        rendered = build_caddy_config(
            config, str(directory), str(dns.where), is_recent=program != DEBIAN_CADDY
        )
        text = json.dumps(listen_on_loopback(rendered, ports))
        await asyncio.to_thread((directory / CONFIG).write_text, text)
        async with run_caddy(program, directory, ports):
            yield Proxy(ports, dns)


async def reload_proxy(directory: Path) -> None:
    """Make the proxy of `run_proxy` load its configuration again."""
    data = await asyncio.to_thread((directory / CONFIG).read_bytes)
    headers = [
        ("Host", ADMIN_HOST_HEADER),
        ("Content-Type", "application/json"),
        ("Cache-Control", "must-revalidate"),  # although it is unchanged
    ]
    async with http_client.connect(str(directory / SOCKET)) as transport:
        response = await http_client.send_request(transport, "POST", "/load", headers, data)
        assert response.status == 200


async def _read_message(reader: asyncio.StreamReader) -> Message:
    start_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers: dict[str, str] = {}
    for name, _, value in (line.partition(":") for line in lines):
        headers[name.lower()] = ", ".join(filter(None, (headers.get(name.lower()), value.strip())))
    body = await reader.readexactly(int(headers.get("content-length", 0)))
    return Message(start_line, headers, body)


async def send_request(
    port: int,
    url: str,
    *headers: str,
    body: bytes = b"",
    source: str = "127.0.0.1",
    preamble: bytes = b"",
) -> Message:
    """Send a GET, or with a body a POST, on a new connection, after the bytes of `preamble`."""
    scheme, _, host, path = url.split("/", 3)
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(source, 0))
        try:
            writer.write(preamble)
            if scheme == "https:":
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
                await writer.start_tls(context, server_hostname=host)
            lines = [f"{'POST' if body else 'GET'} /{path} HTTP/1.1", f"Host: {host}", *headers]
            lines += [f"Content-Length: {len(body)}"] if body else []
            writer.write("\r\n".join([*lines, "", ""]).encode() + body)
            return await _read_message(reader)
        finally:
            writer.transport.abort()


class Replica:
    """An HTTP/1.1 server with keep-alive. It crashes on /crash, and never responds to /hang.

    Attributes:
        requests: What it received.
        stops_on_reuse: It stops, without responding, when a connection gets a second request.
        is_stopped: It has crashed or stopped.
    """

    def __init__(self, address: str, port: int, *, listener: socket.socket | None = None) -> None:
        self.address, self._port, self._listener = address, port, listener
        self.requests: list[Message] = []
        self.stops_on_reuse = self.is_stopped = False
        self._connections: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}

    async def __aenter__(self) -> Replica:
        listener = self._listener or socket.create_server((self.address, self._port))
        self._server = await asyncio.start_server(self._accept, sock=listener)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stop()
        await asyncio.gather(*self._connections.values())

    def _stop(self) -> None:
        self.is_stopped = True
        self._server.close()
        for writer in self._connections:
            writer.close()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections[writer] = asyncio.create_task(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_reused = False
        with (
            contextlib.closing(writer),
            contextlib.suppress(ConnectionError, asyncio.IncompleteReadError),
        ):
            while not self.is_stopped:
                request = await _read_message(reader)
                self.requests.append(request)
                if " /crash " in request.start_line or (is_reused and self.stops_on_reuse):
                    self._stop()
                else:
                    writer.write(self.build_response(request))
                is_reused = True

    def build_response(self, request: Message) -> bytes:
        """Return what to send; empty: nothing."""
        if "upgrade" in request.headers:
            return b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
        if " /hang " in request.start_line:
            return b""
        return b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class AuthService(Replica):
    """Admits the cookie of `SESSION`, and redirects everybody else."""

    def build_response(self, request: Message) -> bytes:
        """Return nothing for a slow session."""
        cookie = request.headers.get("cookie")
        if cookie == "session=slow":
            return b""
        if cookie == "session=ann":
            return b"HTTP/1.1 202 OK\r\nRemote-User: ann\r\nOther: x\r\nContent-Length: 0\r\n\r\n"
        return b"HTTP/1.1 302 Found\r\nLocation: /login\r\nContent-Length: 2\r\n\r\nno"
