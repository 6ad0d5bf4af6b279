"""Lists the listening TCP sockets of a network namespace with sock_diag(7).

/proc/net/tcp walks the host's table of all connections, which takes milliseconds even if it is
empty, and delays the containers on that processor. This reads only the table of listeners.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from typing import Final

from dray.node.network.core.netlink import iter_messages
from dray.node.network.linux.netlink_dump import dump_table
from dray.node.runtime.namespace_sockets import open_socket_beside_process

__all__ = ["list_tcp_listeners"]

_TIMEOUT_S: Final = 5.0
# linux/netlink.h, sock_diag.h and inet_diag.h
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_LISTEN_STATE_MASK: Final = 1 << 10
_REQUEST: Final = struct.Struct("=BB2xI48x")  # inet_diag_req_v2: family, protocol, states
_RESPONSE: Final = struct.Struct("!4xH2x16s")  # inet_diag_msg: local port, local address
_ADDRESS_BYTES_BY_FAMILY: Final = {socket.AF_INET: 4, socket.AF_INET6: 16}


def list_tcp_listeners(pid: int) -> list[tuple[bytes, int]]:
    """Return the packed address and port of each listener in a process' namespace; blocks.

    Raises:
        OSError: The process has ended, the caller is not root, or the kernel lacks `tcp_diag`.
    """
    kind = (socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
    with open_socket_beside_process(pid, *kind) as netlink:
        netlink.settimeout(_TIMEOUT_S)
        return [
            (address[:address_bytes], port)
            for family, address_bytes in _ADDRESS_BYTES_BY_FAMILY.items()
            for port, address in map(_RESPONSE.unpack_from, _dump_listeners(netlink, family))
        ]


def _dump_listeners(netlink: socket.socket, family: int) -> Iterator[bytes]:
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, _LISTEN_STATE_MASK)
    for datagram in dump_table(netlink, _SOCK_DIAG_BY_FAMILY, request):
        yield from (
            body for kind, _, body in iter_messages(datagram) if kind == _SOCK_DIAG_BY_FAMILY
        )
