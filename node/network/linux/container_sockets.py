"""Reads a container's listening ports and inbound TCP connections from its socket tables.

Conntrack would be less accurate: it keeps connections that ended without a FIN, and lists those of
the whole host.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from dray.errors import Unavailable
from dray.node.core.listeners import Listeners
from dray.node.core.running_requests import TcpConnection
from dray.node.core.socket_table import AcceptQueue, InboundSocket, SocketTable
from dray.node.network.core.netlink import get_attribute_value, iter_messages, parse_attributes
from dray.node.network.linux.netlink_dump import dump_table
from dray.node.runtime.processes import open_socket_beside_process

_TCP_ESTABLISHED: Final = "01"  # include/net/tcp_states.h
_TCP_SYN_RECV: Final = "03"
_TCP_LISTEN: Final = "0A"

_TIMEOUT_S: Final = 5.0
# linux/netlink.h, sock_diag.h and inet_diag.h
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_LISTEN_STATE_MASK: Final = 1 << 10
_ESTABLISHED_STATE_MASK: Final = 1 << 1
_OPEN_STATE_MASK: Final = _ESTABLISHED_STATE_MASK | 1 << 8  # and CLOSE_WAIT
_CLOSED_STATE_MASK: Final = 1 << 4 | 1 << 5 | 1 << 6  # FIN_WAIT1, FIN_WAIT2, TIME_WAIT
_INET_DIAG_INFO: Final = 2
_INET_DIAG_SKV6ONLY: Final = 11
_ANY_IPV6_ONLY: Final = b"\xff" * 16  # stands for `::` with IPV6_V6ONLY; no socket can bind it
_REQUEST: Final = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, ext, states
_RESPONSE: Final = struct.Struct("!4xH2x16s")  # inet_diag_msg: local port, local address
_CONNECTION_ADDRESSES: Final = struct.Struct("!4xH2x16s16s")  # the same, and the remote address
_CONNECTION_QUEUES: Final = struct.Struct("=44xQ4xII8x")  # all of it: cookie, rqueue, wqueue
_STATE_AND_INODE: Final = struct.Struct("=xB66xI")
_CONNECTIONS_MAX: Final = 2_000  # that are read for a socket table, of each address family
# tcp_info: last_data_sent, last_data_recv, last_ack_recv (ms ago), data_segs_in, data_segs_out
_TCP_INFO: Final = struct.Struct("=44xI4xII92xII")
_ADDRESS_BYTES_BY_FAMILY: Final = {socket.AF_INET: 4, socket.AF_INET6: 16}


def count_open_connections(pid: int) -> int:
    """Return the number of inbound TCP connections of a container on this host.

    Args:
        pid: A process of the container.

    Raises:
        Unavailable: The process has ended.
    """
    return count_inbound_connections(_read_tcp_tables(pid))


def list_inbound_connections(pid: int) -> list[TcpConnection]:
    """Return the established ones of `count_open_connections`, with their counters.

    Raises:
        Unavailable: The process has ended, or the kernel lacks `tcp_diag`.
    """
    served = set(listening_ports(pid))
    try:
        sockets = list_tcp_connections(pid) if served else []
    except OSError as error:
        raise Unavailable(f"connections of process {pid} cannot be read: {error}") from error
    return [
        connection
        for port, local, remote, connection in sockets
        if port in served and remote != local and not _is_loopback(remote)
    ]


def is_listening(pid: int) -> bool:
    """Return whether a container on this host listens on a non-loopback TCP port.

    Args:
        pid: A process of the container.

    Raises:
        Unavailable: The process has ended.
    """
    return bool(listening_ports(pid))


def listening_ports(pid: int) -> tuple[int, ...]:
    """Return the TCP ports on which a container accepts connections from others, ascending.

    Args:
        pid: A process of the container.

    Raises:
        Unavailable: The process has ended.
    """
    listeners = read_listeners(pid)
    return tuple(sorted(listeners.public | listeners.ipv6_only))


def read_listeners(pid: int) -> Listeners:
    """Return the TCP listeners of the container with this process; blocks.

    Raises:
        Unavailable: The process has ended.
    """
    try:
        listeners = [(item.address, item.port) for item in list_tcp_listeners(pid)]
    except OSError:  # /proc is slower, but needs no kernel module
        listeners = _parse_listeners(_read_tcp_tables(pid))
    external = [(address, port) for address, port in listeners if not _is_loopback(address)]
    ports = frozenset(port for _, port in external)
    public = frozenset(port for address, port in external if _accepts_ipv4(address))
    return Listeners(public, frozenset(port for _, port in listeners) - ports, ports - public)


def _accepts_ipv4(packed: bytes) -> bool:
    address = ipaddress.ip_address(packed)
    return (
        isinstance(address, ipaddress.IPv4Address)
        or address.is_unspecified
        or bool(address.ipv4_mapped)
    )


def _parse_listeners(tables: Iterable[str]) -> list[tuple[bytes, int]]:
    lines = (line.split() for table in tables for line in table.splitlines()[1:])
    sockets = (line[1].split(":") for line in lines if line and line[3] == _TCP_LISTEN)
    return [(_parse_address(host), int(port, 16)) for host, port in sockets]


def _read_tcp_tables(pid: int) -> list[str]:
    directory = Path(f"/proc/{pid}/net")
    try:
        tables = [(directory / "tcp").read_text()]
        if (directory / "tcp6").exists():  # unless the kernel has no IPv6
            tables.append((directory / "tcp6").read_text())
    except OSError as error:
        raise Unavailable(
            f"connections of process {pid} cannot be read: {error.strerror}"
        ) from error
    return tables


def count_inbound_connections(tables: Iterable[str]) -> int:
    """Return how many connections others have, or are making, to listening ports. Pure.

    Args:
        tables: Content of /proc/net/tcp and tcp6.
    """
    lines = [line.split() for table in tables for line in table.splitlines()[1:]]
    sockets = [(*line[1].split(":"), line[2].partition(":")[0], line[3]) for line in lines if line]
    served = {port for _, port, _, state in sockets if state == _TCP_LISTEN}
    return sum(
        port in served
        and state in (_TCP_ESTABLISHED, _TCP_SYN_RECV)
        and remote != local
        and not _is_loopback(_parse_address(remote))
        for local, port, remote, state in sockets
    )


def _parse_address(text: str) -> bytes:
    """Return an address of /proc/net/tcp, which has little-endian words, in network order."""
    packed = bytes.fromhex(text)
    return b"".join(packed[at : at + 4][::-1] for at in range(0, len(packed), 4))


def _is_loopback(packed: bytes) -> bool:
    peer = ipaddress.ip_address(packed)
    mapped = getattr(peer, "ipv4_mapped", None)
    return (mapped or peer).is_loopback


# ---- socket diag ---------------------------------------------------------------------------------
# Lists the TCP listeners and connections of a network namespace with sock_diag(7). /proc/net/tcp
# walks the host's table of all connections, which takes milliseconds even if it is empty, and
# delays the containers on that processor. Listeners are read without it.


class EstablishedSocket(NamedTuple):
    """An inbound or outbound connection, with its local port and its packed addresses."""

    port: int
    local: bytes
    remote: bytes
    connection: TcpConnection


class ListeningSocket(NamedTuple):
    """A listener, with its packed address, and the length and the limit of its accept queue."""

    address: bytes
    port: int
    queued: int
    backlog: int
    inode: int


def list_tcp_listeners(pid: int) -> list[ListeningSocket]:
    """Return the listeners in a process' namespace; blocks.

    Raises:
        OSError: The process has ended, the caller is not root, or the kernel lacks `tcp_diag`.
    """
    kind = (socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
    with open_socket_beside_process(pid, *kind) as netlink:
        netlink.settimeout(_TIMEOUT_S)
        return [
            _parse_listener(body, address_bytes)
            for family, address_bytes in _ADDRESS_BYTES_BY_FAMILY.items()
            for body in _dump(netlink, family, _LISTEN_STATE_MASK)
        ]


def _parse_listener(body: bytes, address_bytes: int) -> ListeningSocket:
    port, address = _RESPONSE.unpack_from(body)
    attributes = parse_attributes(body[_CONNECTION_QUEUES.size :])
    is_ipv6_only = any(get_attribute_value(attributes, _INET_DIAG_SKV6ONLY))
    address = _ANY_IPV6_ONLY if is_ipv6_only and not any(address) else address[:address_bytes]
    _, queued, backlog = _CONNECTION_QUEUES.unpack_from(body)
    return ListeningSocket(address, port, queued, backlog, _STATE_AND_INODE.unpack_from(body)[1])


def list_public_listeners(pid: int) -> list[ListeningSocket]:
    """Return those of `list_tcp_listeners` that others can connect to over IPv4."""
    return list(filter(_is_public, list_tcp_listeners(pid)))


def _is_public(listener: ListeningSocket) -> bool:
    return _accepts_ipv4(listener.address) and not _is_loopback(listener.address)


def read_socket_table(pid: int) -> SocketTable | None:
    """Return a container's queues and connections; None: the kernel lacks `tcp_diag`. Blocks.

    Raises:
        Unavailable: The process has ended.
    """
    kind = (socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
    queues: dict[int, AcceptQueue] = {}
    connections: dict[int, InboundSocket] = {}
    try:
        listeners = list_tcp_listeners(pid)
        for listener in filter(_is_public, listeners):  # with SO_REUSEPORT, a port has several
            queue = queues.get(listener.port, AcceptQueue(listener.inode))
            inode = min(queue.inode, listener.inode)
            queues[listener.port] = AcceptQueue(inode, queue.length + listener.queued)
        # A connection has its listener's family, and each dump walks the host's whole table.
        used_sizes = {len(listener.address) for listener in listeners if listener.port in queues}
        for family, address_bytes in _ADDRESS_BYTES_BY_FAMILY.items():
            if address_bytes not in used_sizes:
                continue
            with open_socket_beside_process(pid, *kind) as netlink:
                netlink.settimeout(_TIMEOUT_S)
                states = _OPEN_STATE_MASK | _CLOSED_STATE_MASK
                bodies = _dump(netlink, family, states, 1 << (_INET_DIAG_INFO - 1))
                connections.update(
                    _parse_inbound_socket(body, address_bytes)
                    for body in islice(bodies, _CONNECTIONS_MAX)
                    if _RESPONSE.unpack_from(body)[0] in queues
                )
    except OSError:
        _read_tcp_tables(pid)  # raises if the process has ended
        return None
    return SocketTable(queues, connections)


def _parse_inbound_socket(body: bytes, address_bytes: int) -> tuple[int, InboundSocket]:
    port, _, remote = _CONNECTION_ADDRESSES.unpack_from(body)
    cookie, _, _ = _CONNECTION_QUEUES.unpack_from(body)
    state, inode = _STATE_AND_INODE.unpack_from(body)
    is_from_loopback = _is_loopback(remote[:address_bytes])
    parsed = _parse_connection(body, address_bytes) if 1 << state & _OPEN_STATE_MASK else None
    if parsed is None:
        return cookie, InboundSocket(port, is_closed=True, is_from_loopback=is_from_loopback)
    return cookie, InboundSocket(
        port,
        is_queued=not inode,  # accept(2) gives it one
        is_from_loopback=is_from_loopback,
        received_segments=parsed.connection.received_segments,
        sent_segments=parsed.connection.sent_segments,
        received_ago_s=parsed.connection.received_ago_s,
    )


def list_tcp_connections(pid: int) -> list[EstablishedSocket]:
    """Return the established connections in a process' namespace; blocks.

    Raises:
        OSError: As `list_tcp_listeners`.
    """
    kind = (socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
    with open_socket_beside_process(pid, *kind) as netlink:
        netlink.settimeout(_TIMEOUT_S)
        return [
            established
            for family, address_bytes in _ADDRESS_BYTES_BY_FAMILY.items()
            for body in _dump(netlink, family, _ESTABLISHED_STATE_MASK, 1 << (_INET_DIAG_INFO - 1))
            if (established := _parse_connection(body, address_bytes)) is not None
        ]


def _parse_connection(body: bytes, address_bytes: int) -> EstablishedSocket | None:
    """Return the connection in a response; None if the kernel gave no counters for it."""
    info = get_attribute_value(parse_attributes(body[_CONNECTION_QUEUES.size :]), _INET_DIAG_INFO)
    if len(info) < _TCP_INFO.size:
        return None
    port, local, remote = _CONNECTION_ADDRESSES.unpack_from(body)
    cookie, unread_bytes, unacknowledged_bytes = _CONNECTION_QUEUES.unpack_from(body)
    sent_ms, received_ms, acknowledged_ms, segments_in, segments_out = _TCP_INFO.unpack_from(info)
    connection = TcpConnection(
        cookie,
        received_segments=segments_in,
        sent_segments=segments_out,
        received_ago_s=received_ms / 1000,
        sent_ago_s=sent_ms / 1000,
        acknowledged_ago_s=acknowledged_ms / 1000,
        queued_bytes=unread_bytes + unacknowledged_bytes,
    )
    return EstablishedSocket(port, local[:address_bytes], remote[:address_bytes], connection)


def _dump(netlink: socket.socket, family: int, states: int, extensions: int = 0) -> Iterator[bytes]:
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, extensions, states)
    for datagram in dump_table(netlink, _SOCK_DIAG_BY_FAMILY, request):
        yield from (
            body for kind, _, body in iter_messages(datagram) if kind == _SOCK_DIAG_BY_FAMILY
        )
