"""Forwards IPv6 clients of published ports; a process that outlives the node daemon.

It imports only the standard library, to stay small. Its argument is the path of its control socket.
A request is one JSON line, `{"listeners": [[protocol, address, port, target], …], "keep": bool}`;
with `keep`, listeners that are not named stay open. The response lists those that failed, each as
`[protocol, address, port, reason]`. A later release's daemon sends these too: only add keys.

Clients are forwarded over IPv4, through the node's table. The optional key `backends` has
`[protocol, address, port, [[address6, port], …]]` for listeners whose containers have IPv6 on this
node. A public client is connected to those with its own address, unless they listen only on IPv4.

The process exits when it has had no listener and no connection for a minute, or when its control
socket is deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import resource
import socket
import struct
import sys
import time
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

CONNECTIONS_MAX: Final = 16_384  # TCP connections, with two descriptors each; more are reset
UDP_FLOWS_MAX: Final = 8_192  # past it, the flow that was idle longest is dropped
UDP_IDLE_TIMEOUT_S: Final = 120.0  # as in the kernel's connection tracking
CONNECT_TIMEOUT_S: Final = 120.0  # a service that scaled to zero holds connections while it starts
BACKEND_TIMEOUT_S: Final = 2.0  # of a connection over IPv6, before IPv4 is tried
KEEPALIVE_IDLE_S: Final = 60
ACCEPT_RETRY_S: Final = 0.1
SWEEP_INTERVAL_S: Final = 5.0
IDLE_TIMEOUT_S: Final = 60.0  # a stopped service often returns, and would wait for a new process
REQUEST_BYTES_MAX: Final = 2**20
_CHUNK_BYTES: Final = 65_536
_KEPT_BYTES_MAX: Final = 1_500  # of a flow's first datagram; a larger one is not repeated
_PKTINFO_BYTES: Final = 20  # struct in6_pktinfo
_IP_BIND_ADDRESS_NO_PORT: Final = 24  # linux/in.h
_IPV6_FREEBIND: Final = 78  # linux/in6.h

_ListenerKey = tuple[str, str, int]  # protocol, address, port
_Ancillary = list[tuple[int, int, bytes]]


@dataclass(slots=True)
class _Listener:
    sock: socket.socket
    target: tuple[str, int]
    accept_task: asyncio.Task[None] | None = None
    backends: tuple[tuple[str, int], ...] = ()

    def pick_backend(self, client: str) -> tuple[str, int] | None:
        """Return where to connect with the client's own address; None: use IPv4."""
        if not self.backends or not _is_public(client):
            return None
        return self.backends[zlib.crc32(client.encode()) % len(self.backends)]


@dataclass(slots=True)
class _UdpFlow:
    listener: _Listener
    upstream: socket.socket
    client: tuple[Any, ...]
    pktinfo: _Ancillary  # replies must come from the address that the client sent to
    active_at_s: float = 0.0
    backend: tuple[str, int] | None = None
    first_datagram: bytes | None = None  # until the backend replies; it may refuse IPv6


def _is_public(client: str) -> bool:
    packed = socket.inet_pton(socket.AF_INET6, client.partition("%")[0])
    return packed[0] >> 5 == 1  # 2000::/3


def derive_source_address(client: str) -> str:
    """Return the loopback address that stands for a client; session affinity hashes it.

    That of a public client is in `PROXY_OUTSIDER_RANGE`. It depends only on the /64, within which
    a client can choose any address to evade a ban.
    """
    if _is_public(client):
        base, number = 64, zlib.crc32(socket.inet_pton(socket.AF_INET6, client)[:8])
    else:
        base, number = 128, zlib.crc32(client.encode())
    return f"127.{base + (number >> 16) % 64}.{number >> 8 & 255}.{number & 255}"


class PortProxy:
    """The listeners, and the connections that they accepted."""

    def __init__(self) -> None:
        """Listen nowhere. Call it in the event loop."""
        self._loop = asyncio.get_running_loop()
        self._listeners: dict[_ListenerKey, _Listener] = {}
        self._connections: set[asyncio.Task[None]] = set()
        self._flows: dict[object, _UdpFlow] = {}  # the one that was idle longest comes first

    @property
    def is_idle(self) -> bool:
        """Whether it serves nothing."""
        return not self._listeners and not self._connections

    async def configure(self, request: dict[str, Any]) -> list[tuple[str, str, int, str]]:
        """Apply a request; return the listeners that failed. Open TCP connections stay."""
        targets = {(kind, host, port): to for kind, host, port, to in request["listeners"]}
        for key in () if request["keep"] else self._listeners.keys() - targets.keys():
            await self._close_listener(self._listeners.pop(key))
        failures = []
        for key, target in targets.items():
            if key in self._listeners:
                self._listeners[key].target = (target, key[2])
                continue
            try:
                listener = self._listeners[key] = _Listener(_listen(*key), (target, key[2]))
            except OSError as error:
                failures.append((*key, error.strerror or str(error)))
                continue
            if key[0] == "tcp":
                listener.accept_task = asyncio.create_task(self._accept_connections(listener))
            else:
                self._loop.add_reader(listener.sock, self._forward_datagram, listener)
        backends = {(kind, host, port): to for kind, host, port, to in request.get("backends", ())}
        for key in targets.keys() & self._listeners.keys():
            self._listeners[key].backends = tuple(map(tuple, backends.get(key, ())))
        for flow_key, flow in list(self._flows.items()):
            if flow.backend and flow.backend not in flow.listener.backends:
                self._close_flow(flow_key)
        return failures

    def expire_flows(self, now_s: float) -> None:
        """Drop idle UDP flows; `now_s` is monotonic."""
        for key, flow in list(self._flows.items()):
            if now_s - flow.active_at_s > UDP_IDLE_TIMEOUT_S:
                self._close_flow(key)

    async def _close_listener(self, listener: _Listener) -> None:
        if listener.accept_task is not None:
            listener.accept_task.cancel()
            await asyncio.wait([listener.accept_task])
        for key in [key for key, flow in self._flows.items() if flow.listener is listener]:
            self._close_flow(key)
        self._loop.remove_reader(listener.sock)
        listener.sock.close()

    async def _accept_connections(self, listener: _Listener) -> None:
        while True:
            try:
                client, address = await self._loop.sock_accept(listener.sock)
            except OSError:  # out of descriptors or memory
                await asyncio.sleep(ACCEPT_RETRY_S)
                continue
            if len(self._connections) >= CONNECTIONS_MAX:
                with client:
                    _reset_on_close(client)
            else:
                task = asyncio.create_task(_forward_connection(client, address[0], listener))
                self._connections.add(task)
                task.add_done_callback(self._connections.discard)
            await asyncio.sleep(0)  # `sock_accept` does not yield while clients are waiting

    def _forward_datagram(self, listener: _Listener) -> None:
        with contextlib.suppress(OSError):  # UDP may lose a datagram
            data, pktinfo, _, client = listener.sock.recvmsg(
                _CHUNK_BYTES, socket.CMSG_SPACE(_PKTINFO_BYTES)
            )
            key = (listener.sock, client, *pktinfo)
            if key not in self._flows:
                if len(self._flows) >= UDP_FLOWS_MAX:
                    self._close_flow(next(iter(self._flows)))
                self._open_flow(key, listener, client, pktinfo, listener.pick_backend(client[0]))
                if self._flows[key].backend:
                    self._flows[key].first_datagram = data if len(data) <= _KEPT_BYTES_MAX else b""
            try:
                self._touch_flow(key).upstream.send(data)
            except ConnectionRefusedError:
                self._fall_back_to_ipv4(key)
                self._flows[key].upstream.send(data)

    def _open_flow(
        self,
        key: object,
        listener: _Listener,
        client: tuple[Any, ...],
        pktinfo: _Ancillary,
        backend: tuple[str, int] | None,
    ) -> None:
        family = socket.AF_INET6 if backend else socket.AF_INET
        with contextlib.ExitStack() as stack:
            upstream = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            _bind_source(upstream, client[0])
            upstream.connect(backend or listener.target)
            self._loop.add_reader(upstream, self._forward_reply, key)
            stack.pop_all()
        self._flows[key] = _UdpFlow(listener, upstream, client, pktinfo, backend=backend)

    def _fall_back_to_ipv4(self, key: object) -> None:
        """Repeat the start of a flow over IPv4, if its backend has never replied over IPv6."""
        flow = self._flows[key]
        if flow.first_datagram is not None:
            self._close_flow(key)
            self._open_flow(key, flow.listener, flow.client, flow.pktinfo, None)
            upstream = self._touch_flow(key).upstream
            if flow.first_datagram:
                upstream.send(flow.first_datagram)

    def _forward_reply(self, key: object) -> None:
        with contextlib.suppress(OSError):  # UDP may lose a datagram
            flow = self._touch_flow(key)
            try:
                data = flow.upstream.recv(_CHUNK_BYTES)
            except ConnectionRefusedError:
                self._fall_back_to_ipv4(key)
                return
            flow.first_datagram = None
            # Without the interface's index, so that routing chooses the way back.
            source = [(level, kind, info[:16] + bytes(4)) for level, kind, info in flow.pktinfo]
            flow.listener.sock.sendmsg([data], source, 0, flow.client)

    def _touch_flow(self, key: object) -> _UdpFlow:
        flow = self._flows[key] = self._flows.pop(key)
        flow.active_at_s = time.monotonic()
        return flow

    def _close_flow(self, key: object) -> None:
        upstream = self._flows.pop(key).upstream
        self._loop.remove_reader(upstream)
        upstream.close()


def _listen(protocol: str, address: str, port: int) -> socket.socket:
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with contextlib.ExitStack() as stack:
        sock = stack.enter_context(socket.socket(socket.AF_INET6, kind))
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)  # for a floating address
        if protocol == "tcp":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((address, port))
            sock.listen(socket.SOMAXCONN)
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            sock.bind((address, port))
        stack.pop_all()
    return sock


def _bind_source(upstream: socket.socket, client: str) -> None:
    upstream.setblocking(False)
    upstream.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
    if upstream.family == socket.AF_INET6:
        upstream.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
        upstream.bind((client, 0))
    else:
        upstream.bind((derive_source_address(client), 0))


def _reset_on_close(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


async def _connect(client: str, target: tuple[str, int], timeout_s: float) -> socket.socket:
    family = socket.AF_INET6 if ":" in target[0] else socket.AF_INET
    with contextlib.ExitStack() as stack:
        upstream = stack.enter_context(socket.socket(family))
        _bind_source(upstream, client)
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(upstream, target)
        stack.pop_all()
    return upstream


async def _connect_upstream(client: str, listener: _Listener) -> socket.socket:
    if backend := listener.pick_backend(client):
        with contextlib.suppress(OSError):  # the program may listen only on IPv4
            return await _connect(client, backend, BACKEND_TIMEOUT_S)
    return await _connect(client, listener.target, CONNECT_TIMEOUT_S)


async def _forward_connection(client: socket.socket, address: str, listener: _Listener) -> None:
    """Copy both directions to their ends. An error resets both, so it is not taken for an end."""
    # One failed connection must not stop the proxy.
    with contextlib.suppress(OSError), client, contextlib.ExitStack() as stack:
        sockets = [client]
        try:
            upstream = stack.enter_context(await _connect_upstream(address, listener))
            sockets.append(upstream)
            for sock in sockets:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
            async with asyncio.TaskGroup() as group:
                group.create_task(_copy_stream(client, upstream))
                group.create_task(_copy_stream(upstream, client))
        except* OSError:  # both ends learn of it by the reset
            for sock in sockets:
                _reset_on_close(sock)


async def _copy_stream(source: socket.socket, sink: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    while data := await loop.sock_recv(source, _CHUNK_BYTES):
        await loop.sock_sendall(sink, data)
        await asyncio.sleep(0)  # neither call yields while its socket is ready
    with contextlib.suppress(OSError):  # the other direction reports a connection that has broken
        sink.shutdown(socket.SHUT_WR)


async def _serve(control: socket.socket, path: Path) -> None:
    proxy, lock = PortProxy(), asyncio.Lock()
    inode = _read_inode(path)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # The daemon notices the missing response.
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            request = json.loads(await reader.readline())
            async with lock:
                writer.write(json.dumps(await proxy.configure(request)).encode() + b"\n")

    await asyncio.start_unix_server(handle, sock=control, limit=REQUEST_BYTES_MAX)
    busy_at_s = time.monotonic()
    while True:
        await asyncio.sleep(SWEEP_INTERVAL_S)
        proxy.expire_flows(now_s := time.monotonic())
        if lock.locked() or not proxy.is_idle:
            busy_at_s = now_s
        if now_s - busy_at_s >= IDLE_TIMEOUT_S or _read_inode(path) != inode:
            os._exit(0)


def _read_inode(path: Path) -> int:
    with contextlib.suppress(FileNotFoundError):
        return path.stat().st_ino
    return 0


def main(path: Path) -> None:
    """Go into the background; return in the parent once the control socket accepts requests."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    ready_read, ready_write = os.pipe()
    if os.fork():
        os.close(ready_write)
        sys.exit(0 if os.read(ready_read, 1) else 1)
    os.setsid()
    os.umask(0o077)
    os.chdir(path.parent)  # a socket's address has at most 107 bytes
    path.unlink(missing_ok=True)
    control = socket.socket(socket.AF_UNIX)
    control.bind(path.name)
    control.listen()  # in the child, whose pid clients then get from SO_PEERCRED
    os.chdir("/")
    with Path(os.devnull).open("r+b") as null:
        for descriptor in (0, 1, 2):
            os.dup2(null.fileno(), descriptor)
    os.write(ready_write, b"1")
    asyncio.run(_serve(control, path))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
