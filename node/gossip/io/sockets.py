"""Opens gossip's UDP, TCP and ICMP sockets, sends probes, and raises its thread's priority."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
import struct
import threading
from collections.abc import Callable
from typing import Final, TypeAlias

from dray.cluster.mesh import is_mesh_address
from dray.cluster.transfers import GRANT_ID_BYTES, TRANSFER_PREFIX
from dray.errors import InvalidRequest, Unavailable
from dray.model import ReachKind
from dray.node.core.icmp import build_echo_request, parse_echo_reply
from dray.node.gossip.core.interface import STREAM_MESSAGE_BYTES_MAX, GossipAddress
from dray.node.gossip.core.wire.encryption import ENCRYPTION_OVERHEAD_BYTES

# Connections that the kernel accepts while the daemon is stalled: one a second from each witness,
# for eight minutes. Linux caps it at net.core.somaxconn, 4,096 by default.
TCP_BACKLOG: Final = 4_096
THREAD_NICENESS: Final = -10
READ_CHUNK_BYTES: Final = 65_536
RECEIVE_BUFFER_BYTES: Final = 4_194_304
_LENGTH_PREFIX: Final = struct.Struct(">I")

# Read at a time; other programs' pings of the same host are among them.
REPLIES_PER_READ_MAX: Final = 16
_SOL_RAW: Final = 255  # linux/icmp.h: the set bits of a filter are the types that are dropped
_ICMP_FILTER: Final = 1
_ECHO_REPLY_ONLY_FILTER: Final = struct.pack("=I", 0xFFFF_FFFE)
_PACKET_BYTES_MAX: Final = 68  # the longest IP header, and that of ICMP

TransferAdopter: TypeAlias = Callable[[bytes, socket.socket], None]
"""Takes a grant's id and the connection of a direct transfer, which shares the TCP port."""


def is_loopback(host: str) -> bool:
    """Return whether an address is one that only this host reaches."""
    return ipaddress.ip_address(host).is_loopback


def bind_udp(address: GossipAddress, *, is_sealed: bool) -> socket.socket:
    """Return a UDP socket at an address; port 0 lets the kernel choose one.

    Raises:
        InvalidRequest: The address is not a loopback address, and nothing is sealed.
        Unavailable: It cannot be bound now.
    """
    if not is_sealed and not is_loopback(address.host):
        raise InvalidRequest(
            f"gossip at {address.host} would not be encrypted, because there is no key",
            hint="wait for the cluster's key, or use an address of 127.0.0.0/8 or ::1",
        )
    bound = socket.socket(_address_family(address), socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with contextlib.suppress(OSError):  # the default buffer works too
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
    return _bind_or_close(bound, address)


def listen_tcp(address: GossipAddress) -> socket.socket:
    """Return a listening TCP socket at an address.

    Raises:
        Unavailable: It cannot be bound now.
    """
    listening = socket.socket(_address_family(address), socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _bind_or_close(listening, address)
    listening.listen(TCP_BACKLOG)
    return listening


def _address_family(address: GossipAddress) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET


def _bind_or_close(unbound: socket.socket, address: GossipAddress) -> socket.socket:
    try:
        unbound.bind((address.host, address.port))
    except OSError as error:
        unbound.close()
        raise Unavailable(
            f"gossip cannot bind {address.host} port {address.port}: {error.strerror}",
            hint="is another daemon running, or does the address belong to another host?",
        ) from error
    return unbound


async def write_message(connection: socket.socket, data: bytes) -> None:
    """Send one length-prefixed message."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    await asyncio.get_running_loop().sock_sendall(connection, _LENGTH_PREFIX.pack(len(data)) + data)


async def read_message(
    connection: socket.socket, adopt_transfer: TransferAdopter | None = None
) -> bytes | None:
    """Return the next message; None: there is none, it is too long, or a transfer has begun."""
    try:
        prefix = await _read_exactly(connection, _LENGTH_PREFIX.size)
        if prefix == TRANSFER_PREFIX and adopt_transfer is not None:
            adopt_transfer(await _read_exactly(connection, GRANT_ID_BYTES), connection.dup())
            return None
        (size,) = _LENGTH_PREFIX.unpack(prefix)
        if size > STREAM_MESSAGE_BYTES_MAX + ENCRYPTION_OVERHEAD_BYTES:
            return None
        return await _read_exactly(connection, size)
    except EOFError, OSError:  # the peer has gone
        return None


async def _read_exactly(connection: socket.socket, size: int) -> bytes:
    """Return exactly `size` bytes. Memory grows with what arrives, not with what is announced."""
    loop, data = asyncio.get_running_loop(), bytearray()
    while len(data) < size:
        piece = await loop.sock_recv(connection, min(size - len(data), READ_CHUNK_BYTES))
        if not piece:
            raise EOFError
        data += piece
    return bytes(data)


async def send_tcp_request(
    to: GossipAddress,
    data: bytes,
    deadline_s: float,
    own_host: str = "",
    on_connected: Callable[[], None] = lambda: None,
) -> tuple[ReachKind, bytes]:
    """Connect and send a message; return the probe result and the response, if any."""
    reach = ReachKind.SILENT
    connecting = socket.socket(_address_family(to), socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        if is_mesh_address(own_host):  # the source selects the route into WireGuard
            connecting.bind((own_host, 0))
        async with asyncio.timeout(deadline_s):
            await asyncio.get_running_loop().sock_connect(connecting, (to.host, to.port))
            reach = ReachKind.ACCEPTED
            on_connected()
            await write_message(connecting, data)
            answer = await read_message(connecting)
        if answer is not None:
            return ReachKind.ANSWERED, answer
    except ConnectionRefusedError:
        reach = ReachKind.REFUSED
    except OSError, TimeoutError:
        # Silence: a filter, a route, a host that is gone; or accepted, and then nothing. When it
        # was this loop that came too late, the kernel has connected meanwhile.
        if _is_connected(connecting):
            reach = ReachKind.ACCEPTED
    finally:
        connecting.close()
    return reach, b""


def _is_connected(connecting: socket.socket) -> bool:
    try:
        connecting.getpeername()
    except OSError:  # still connecting, or refused
        return False
    return True


def raise_thread_priority(*, is_alone: bool) -> str:
    """Let this thread run before others, where that is permitted; return how.

    Args:
        is_alone: Whether nothing else runs in this process. Then it gets a real-time class; beside
            other threads of Python that would not help, as it waits for their lock.
    """
    if is_alone:
        with contextlib.suppress(OSError):  # not permitted everywhere; it works without
            flags = os.SCHED_RR | os.SCHED_RESET_ON_FORK
            os.sched_setscheduler(0, flags, os.sched_param(1))
            return "real-time"
    with contextlib.suppress(OSError):  # not permitted everywhere; it works without
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), THREAD_NICENESS)
        return f"nice {THREAD_NICENESS}"
    return "usual"


class EchoSocket:
    """A raw ICMP socket. If none can be opened (not root, IPv6), no reply is ever reported."""

    def __init__(self, own_host: str) -> None:
        """Send from the address at which this node gossips."""
        self._identifier = int.from_bytes(os.urandom(2))
        self._echo_request = build_echo_request(self._identifier, 0)  # a late reply counts as well
        self._connected_host = ""
        self._socket = _open_socket(own_host)

    def send_echo_request(self, host: str) -> None:
        """Send a request."""
        if self._socket is None:
            return
        with contextlib.suppress(OSError):  # no carrier or no route is silence as well
            if host != self._connected_host:
                self._socket.connect((host, 0))  # the kernel leaves out other hosts' packets
                self._connected_host = host
            self._socket.send(self._echo_request)

    def has_new_reply(self, host: str) -> bool:
        """Return whether a reply of this host has come since the last call."""
        if self._socket is None:
            return False
        has_reply = False
        with contextlib.suppress(OSError):  # empty, or an ICMP error about an earlier request
            for _ in range(REPLIES_PER_READ_MAX):
                source, _ = parse_echo_reply(self._socket.recv(_PACKET_BYTES_MAX), self._identifier)
                has_reply |= source == host
        return has_reply

    def close(self) -> None:
        """Close the socket."""
        if self._socket is not None:
            self._socket.close()


def _open_socket(own_host: str) -> socket.socket | None:
    # Raw sockets are not permitted everywhere.
    with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        raw_socket = cleanup.enter_context(socket.socket(socket.AF_INET, kind, socket.IPPROTO_ICMP))
        raw_socket.setsockopt(_SOL_RAW, _ICMP_FILTER, _ECHO_REPLY_ONLY_FILTER)
        raw_socket.bind((own_host, 0))
        cleanup.pop_all()
        return raw_socket
    return None
