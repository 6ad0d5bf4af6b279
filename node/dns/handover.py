"""Hands the DNS sockets over to the next daemon's server, so DNS survives a daemon restart.

The server listens on a handover socket (`HandoverSocket`) in a root-only directory. A server that
starts serving claims that path by a rename, and the one that lost it exits (`child`). So exactly
one server remains, whichever process was killed in between. A starting daemon connects there and
receives the old server's sockets and a summary of its data. The old server keeps serving until the
new one has caught up.

The two may be different versions: the data starts with a line of JSON, to which fields are only
ever added.
"""

from __future__ import annotations

import array
import contextlib
import json
import os
import select
import signal
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dray.model import ServiceKey
from dray.node.dns.sockets import BoundSockets
from dray.utils.pidfd import open_process, signal_process

HANDOVER_TIMEOUT_S: Final = 5.0  # generous: the server answers queries in microseconds
PASSED_FDS_MAX: Final = 250  # that Linux sends at once (SCM_MAX_FD is 253)
HANDOVER_SUMMARY_BYTES_MAX: Final = 64 * 2**20
_PEER_CREDENTIALS: Final = struct.Struct("3i")  # process, user, group


@dataclass(frozen=True, slots=True)
class HandoverPaths:
    """The paths that a DNS server needs to keep running without its daemon.

    Attributes:
        socket_path: The handover socket; its directory is created if necessary.
        clients_dir: A directory that has entries while there are clients, such as the ports of a
            bridge. An orphaned server exits when it is empty.
    """

    socket_path: Path
    clients_dir: Path


@dataclass(frozen=True, slots=True)
class PreviousServer:
    """A previous daemon's DNS server that is still serving.

    Attributes:
        services: The services for which it has endpoints.
        client_addresses: The client addresses that it knows.
        connection: Close this when the new server is serving.
    """

    sockets: BoundSockets
    services: frozenset[ServiceKey]
    client_addresses: frozenset[str]
    connection: socket.socket

    def close(self) -> None:
        """Make the old server check whether it still owns the handover socket."""
        self.connection.close()


# ---- the server's side


class HandoverSocket:
    """The Unix socket at which the next daemon finds this server."""

    def __init__(self, path: Path) -> None:
        """Remember the path; `claim` claims it."""
        self._path = path
        self._inode = 0
        self.listener: socket.socket | None = None

    def claim(self) -> None:
        """Claim the path from the server that currently owns it.

        Raises:
            OSError: The directory cannot be created or written to.
        """
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = self._path.with_name(f"{self._path.name}.{os.getpid()}")
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        temporary.unlink(missing_ok=True)
        with short_socket_path(temporary) as short:
            listener.bind(short)
        temporary.chmod(0o600)
        listener.listen()
        self._inode = temporary.stat().st_ino
        temporary.replace(self._path)
        if self.listener is not None:
            self.listener.close()
        self.listener = listener

    def has_successor(self) -> bool:
        """Return whether another server has claimed the path."""
        with contextlib.suppress(FileNotFoundError):
            return self._path.stat().st_ino != self._inode
        return False

    def release(self) -> None:
        """Remove the socket, unless a successor owns the path."""
        if self.listener is not None:
            self.listener.close()
            if not self.has_successor():
                self._path.unlink(missing_ok=True)


def send_handover(
    connection: socket.socket,
    bound: BoundSockets,
    services: Iterable[ServiceKey],
    clients: Iterable[str],
) -> None:
    """Send the sockets and a data summary to the next daemon. Blocks for milliseconds."""
    connection.settimeout(HANDOVER_TIMEOUT_S)
    udp, tcp = ([sock.fileno() for sock in sockets] for sockets in (bound.udp, bound.tcp))
    summary = {
        "udp": len(udp),
        "tcp": len(tcp),
        "services": [[service.project, service.service] for service in services],
        "clients": list(clients),
    }
    packed_fds = array.array("i", (*udp, *tcp)).tobytes()
    connection.sendmsg([b"\n"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, packed_fds)])
    connection.sendall(json.dumps(summary).encode() + b"\n")


# ---- the next daemon's side


def find_previous_server(path: Path) -> PreviousServer | None:
    """Return the orphaned server of a previous daemon, or None. Blocks.

    A server that still has its daemon closes the connection. An unresponsive one is killed, because
    it would keep the addresses bound.
    """
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(HANDOVER_TIMEOUT_S)
    predecessor: PreviousServer | None = None
    try:
        with short_socket_path(path) as short:
            connection.connect(short)
        predecessor = _receive_handover(connection)
    except TimeoutError, ValueError:
        kill_peer(connection)
    except OSError:
        pass  # no server listens there
    finally:
        if predecessor is None:
            connection.close()
    return predecessor


def kill_previous_server(path: Path) -> None:
    """Kill the orphaned server, if there is one. Blocks."""
    predecessor = find_previous_server(path)
    if predecessor is not None:
        for sock in (*predecessor.sockets.udp, *predecessor.sockets.tcp):
            sock.close()
        kill_peer(predecessor.connection)
        predecessor.close()


def _receive_handover(connection: socket.socket) -> PreviousServer | None:
    data, descriptors, _, _ = socket.recv_fds(
        connection, 1, PASSED_FDS_MAX, socket.MSG_CMSG_CLOEXEC
    )
    if not data:
        return None
    sockets = [socket.socket(fileno=number) for number in descriptors]
    try:
        with connection.makefile("rb") as file:
            summary: dict[str, Any] = json.loads(file.readline(HANDOVER_SUMMARY_BYTES_MAX))
        count = summary["udp"]
        services = frozenset(ServiceKey(*pair) for pair in summary["services"])
    except OSError, ValueError:
        for sock in sockets:
            sock.close()
        raise
    bound = BoundSockets(sockets[:count], sockets[count:])
    return PreviousServer(bound, services, frozenset(summary["clients"]), connection)


def kill_peer(connection: socket.socket) -> None:
    """Kill the process that listens at the other end, and wait until it is gone."""
    option = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    process_id, _, _ = _PEER_CREDENTIALS.unpack(option)
    if process_id > 1:
        with contextlib.suppress(ProcessLookupError):
            process = open_process(process_id)
            signal_process(process, signal.SIGKILL)
            select.select([process], [], [], HANDOVER_TIMEOUT_S)
            os.close(process)


@contextlib.contextmanager
def short_socket_path(path: Path) -> Iterator[str]:
    """Yield an alias of a path that fits the 107-byte limit of a Unix socket address."""
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)
