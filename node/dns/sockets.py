"""Binds the DNS server's sockets so that one client's flood affects few other clients.

Each address has several UDP sockets, and the kernel picks one by the *client's address* (a small
BPF program, see `SO_ATTACH_REUSEPORT_CBPF` in socket(7)). The server reads a few datagrams from
each in turn. So a flooding client fills only one socket's buffer: only clients that share that
socket lose queries, and no client waits for more than one round.
"""

from __future__ import annotations

import ctypes
import errno
import socket
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from dray.addresses import HostPort
from dray.errors import Unavailable
from dray.node.dns.core.config import SOCKETS_PER_ADDRESS

TCP_BACKLOG: Final = 64  # connections that wait to be accepted
RECEIVE_BUFFER_BYTES: Final = 425_984  # of one socket; some thousand queries
SEND_BUFFER_BYTES: Final = 1_048_576
_IP_FREEBIND: Final = 15  # <linux/in.h>: the bridge that has the address may come later
_IPV6_FREEBIND: Final = 78  # <linux/in6.h>
_SO_ATTACH_REUSEPORT_CBPF: Final = 51  # <asm-generic/socket.h>
# <linux/filter.h>: load a word of the network header, take it modulo, return it.
_BPF_LOAD_WORD: Final = 0x20
_BPF_MODULO: Final = 0x94
_BPF_MULTIPLY: Final = 0x24
_BPF_SHIFT_RIGHT: Final = 0x74
_BPF_RETURN_A: Final = 0x16
_NETWORK_HEADER_OFFSET: Final = 0xFFF0_0000  # SKF_NET_OFF
_IPV4_SOURCE_OFFSET: Final = 12
_IPV6_SOURCE_LAST_WORD_OFFSET: Final = 20  # the last four of its 16 bytes
# Spreads neighbouring addresses (Knuth's multiplicative hashing).
_HASH_MULTIPLIER: Final = 0x9E37_79B1


@dataclass(slots=True)
class BoundSockets:
    """The sockets of a name server: several for UDP at each address, one for TCP."""

    udp: list[socket.socket] = field(default_factory=list)
    tcp: list[socket.socket] = field(default_factory=list)

    def addresses(self) -> tuple[HostPort, ...]:
        """Return where they listen over UDP."""
        names = [bound.getsockname()[:2] for bound in self.udp]
        return tuple(dict.fromkeys(HostPort(host, port) for host, port in names))

    def close(self) -> None:
        """Close them all."""
        for sock in (*self.udp, *self.tcp):
            sock.close()


def bind_sockets(
    listen: Iterable[HostPort], per_address: int = SOCKETS_PER_ADDRESS
) -> BoundSockets:
    """Return sockets that listen at addresses.

    Raises:
        Unavailable: An address is taken or not allowed; none is held then.
    """
    sockets = BoundSockets()
    try:
        for address in listen:
            # TCP first: UDP ports are shareable, so a second daemon would steal queries.
            listener = bind_tcp_listener(address)
            sockets.tcp.append(listener)
            bound = HostPort(address.host, listener.getsockname()[1])
            sockets.udp += bind_udp_sockets(bound, per_address)
    except Unavailable:
        sockets.close()
        raise
    return sockets


def bind_udp_sockets(address: HostPort, count: int = SOCKETS_PER_ADDRESS) -> list[socket.socket]:
    """Return the UDP sockets at an address; port 0: the kernel chooses one for all.

    Raises:
        Unavailable: The address is taken or not allowed.
    """
    sockets: list[socket.socket] = []
    try:
        for _ in range(count):
            bound = _create_socket(address, socket.SOCK_DGRAM)
            sockets.append(bound)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
            port = sockets[0].getsockname()[1] if len(sockets) > 1 else address.port
            bound.bind((address.host, port))
        if count > 1:
            _attach_reuseport_filter(sockets[0], count)
    except OSError as error:
        for sock in sockets:
            sock.close()
        raise _make_bind_error(address, "UDP", error) from error
    return sockets


def bind_tcp_listener(address: HostPort) -> socket.socket:
    """Return a listening TCP socket at an address.

    Raises:
        Unavailable: The address is taken or not allowed.
    """
    bound = _create_socket(address, socket.SOCK_STREAM)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((address.host, address.port))
        bound.listen(TCP_BACKLOG)
    except OSError as error:
        bound.close()
        raise _make_bind_error(address, "TCP", error) from error
    return bound


def _create_socket(address: HostPort, kind: socket.SocketKind) -> socket.socket:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    sock = socket.socket(family, kind | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    if family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
    return sock


def _attach_reuseport_filter(bound: socket.socket, count: int) -> None:
    """Let the kernel choose among the sockets of a port by the client's address."""
    is_v6 = bound.family == socket.AF_INET6
    offset = _NETWORK_HEADER_OFFSET + (
        _IPV6_SOURCE_LAST_WORD_OFFSET if is_v6 else _IPV4_SOURCE_OFFSET
    )
    instructions = (
        (_BPF_LOAD_WORD, offset),
        (_BPF_MULTIPLY, _HASH_MULTIPLIER),
        (_BPF_SHIFT_RIGHT, 16),
        (_BPF_MODULO, count),
        (_BPF_RETURN_A, 0),
    )
    code = b"".join(
        struct.pack("HBBI", operation, 0, 0, value) for operation, value in instructions
    )
    buffer = ctypes.create_string_buffer(code)
    program = struct.pack("HL", len(instructions), ctypes.addressof(buffer))
    bound.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, program)


def _make_bind_error(address: HostPort, protocol: str, error: OSError) -> Unavailable:
    hint = "retrying"
    if error.errno == errno.EADDRINUSE:
        hint = (
            f"find the program that uses the port with `ss -lnp sport = :{address.port}`, "
            "and stop it"
        )
    elif error.errno in (errno.EACCES, errno.EPERM):
        hint = "the daemon needs root, or CAP_NET_BIND_SERVICE"
    return Unavailable(
        f"the DNS server cannot listen on {address} ({protocol}): {error.strerror}", hint=hint
    )
