"""Deletes conntrack entries over netlink, with a single scan of the table.

Every scan walks the kernel's whole hash table, which takes 10 ms on a host with 24 GiB even when it
is empty. The `conntrack` tool would scan once per address and direction.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Sequence
from typing import Final

from dray.errors import Unavailable
from dray.node.network.core.netlink import NLM_F_ACK, encode_request, iter_messages, parse_errno
from dray.node.network.core.tracked_flows import (
    CT_DELETE_MESSAGE,
    CT_DUMP_MESSAGE,
    IPV4_BODY_HEADER,
    ConntrackFilter,
)
from dray.node.network.linux.netlink_dump import RECEIVE_BYTES_MAX, dump_table

__all__ = ["delete_flows"]

NETLINK_TIMEOUT_S: Final = 30.0
DELETE_BATCH_SIZE: Final = (
    64  # deletions; the socket's buffer has room for an error about each of them
)

# linux/netlink.h
_NETLINK_NETFILTER: Final = 12


def delete_flows(wanted: ConntrackFilter) -> int:
    """Delete the selected connections; return how many were found.

    Raises:
        Unavailable: Not all were deleted.
    """
    try:
        with socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER
        ) as netlink_socket:
            netlink_socket.settimeout(NETLINK_TIMEOUT_S)
            deletions = [
                body
                for part in dump_table(netlink_socket, CT_DUMP_MESSAGE, IPV4_BODY_HEADER)
                for body in wanted.build_delete_requests(part)
            ]
            for at in range(0, len(deletions), DELETE_BATCH_SIZE):
                _send_deletions(netlink_socket, deletions[at : at + DELETE_BATCH_SIZE])
    except OSError as error:
        raise Unavailable(
            f"the kernel's connection tracking: {error.strerror or error}",
            hint="it needs the module nf_conntrack_netlink",
        ) from error
    return len(deletions)


def _send_deletions(netlink_socket: socket.socket, bodies: Sequence[bytes]) -> None:
    """Send deletions. The kernel answers those that fail, and the last one."""
    last = len(bodies)
    netlink_socket.send(
        b"".join(
            encode_request(CT_DELETE_MESSAGE, NLM_F_ACK if number == last else 0, number, body)
            for number, body in enumerate(bodies, 1)
        )
    )
    while True:
        for _, number, body in iter_messages(netlink_socket.recv(RECEIVE_BYTES_MAX)):
            _raise_for_errno(body)
            if number == last:
                return


def _raise_for_errno(answer: bytes) -> None:
    """Raise the kernel's error, unless it says that a connection has ended meanwhile."""
    number = parse_errno(answer)
    if number not in (0, errno.ENOENT):
        raise OSError(number, os.strerror(number))
