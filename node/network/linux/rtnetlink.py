"""Changes interfaces directly over rtnetlink, where spawning a tool would be too slow."""

from __future__ import annotations

import errno
import os
import socket
from typing import Final

from dray.node.network.core.netlink import MESSAGE_HEADER, NLM_F_ACK, encode_request, parse_errno
from dray.node.network.core.table.ruleset import BRIDGE_NAME

__all__ = [
    "INTERFACE_GONE_ERRNOS",
    "interface_index",
    "list_bridge_ports",
    "open_rtnetlink_socket",
    "send_change_request",
]

NETLINK_TIMEOUT_S: Final = 30.0  # the kernel makes one change of the network after the other
INTERFACE_GONE_ERRNOS: Final = (errno.ENODEV, errno.ENOENT, errno.EINVAL, errno.EOPNOTSUPP)
"""Errors of changes to an interface that has gone or has left its bridge."""

_RESPONSE_BYTES_MAX: Final = 4_096


def open_rtnetlink_socket() -> socket.socket:
    """Return a socket for `send_change_request`; the caller closes it."""
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
    opened.settimeout(NETLINK_TIMEOUT_S)
    return opened


def send_change_request(opened: socket.socket, message_type: int, body: bytes) -> int:
    """Request one change and wait for the answer; return 0, or the kernel's error number.

    Raises:
        OSError: The kernel does not answer.
    """
    opened.send(encode_request(message_type, NLM_F_ACK, 1, body))
    return parse_errno(opened.recv(_RESPONSE_BYTES_MAX)[MESSAGE_HEADER.size :])


def list_bridge_ports() -> frozenset[str]:
    """Return the interfaces in the containers' bridge; none without the bridge."""
    try:
        return frozenset(os.listdir(f"/sys/class/net/{BRIDGE_NAME}/brif"))
    except FileNotFoundError:
        return frozenset()


def interface_index(name: str) -> int | None:
    """Return the kernel's number of an interface; None: it has gone."""
    try:
        return socket.if_nametoindex(name)
    except OSError:
        return None
