"""Reads a container's listening ports and inbound TCP connections from its socket tables.

Conntrack would be less accurate: it keeps connections that ended without a FIN, and lists those of
the whole host.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from dray.errors import Unavailable
from dray.node.core.running_requests import TcpConnection
from dray.node.network.linux.socket_diag import list_tcp_connections, list_tcp_listeners

__all__ = [
    "count_inbound_connections",
    "count_open_connections",
    "is_listening",
    "list_inbound_connections",
    "listening_ports",
]

_TCP_ESTABLISHED: Final = "01"  # include/net/tcp_states.h
_TCP_LISTEN: Final = "0A"


def count_open_connections(pid: int) -> int:
    """Return the number of inbound TCP connections of a container on this host.

    Args:
        pid: A process of the container.

    Raises:
        Unavailable: The process has ended.
    """
    return count_inbound_connections(_read_tcp_tables(pid))


def list_inbound_connections(pid: int) -> list[TcpConnection]:
    """Return the connections that `count_open_connections` counts, with their counters.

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
    try:
        listeners = list_tcp_listeners(pid)
    except OSError:  # /proc is slower, but needs no kernel module
        listeners = _parse_listeners(_read_tcp_tables(pid))
    return tuple(sorted({port for address, port in listeners if not _is_loopback(address)}))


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
    """Return how many connections others have to listening ports. Pure.

    Args:
        tables: Content of /proc/net/tcp and tcp6.
    """
    lines = [line.split() for table in tables for line in table.splitlines()[1:]]
    sockets = [(*line[1].split(":"), line[2].partition(":")[0], line[3]) for line in lines if line]
    served = {port for _, port, _, state in sockets if state == _TCP_LISTEN}
    return sum(
        port in served
        and state == _TCP_ESTABLISHED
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
