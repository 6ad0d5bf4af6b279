"""Requests a dump of a kernel table over netlink, and receives its datagrams."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from typing import Final

from dray.node.network.core.netlink import encode_request, iter_messages, parse_errno

RECEIVE_BYTES_MAX: Final = 65_536  # the kernel sends at most half of that
# linux/netlink.h
_NLM_F_DUMP: Final = 0x300
_NLMSG_ERROR, _NLMSG_DONE = 2, 3


def dump_table(netlink: socket.socket, message_type: int, request: bytes) -> Iterator[bytes]:
    """Yield the datagrams of a dump; the last one includes the message that ends it.

    Raises:
        OSError: The kernel refuses the request, or does not respond.
    """
    netlink.send(encode_request(message_type, _NLM_F_DUMP, 0, request))
    while True:
        datagram = netlink.recv(RECEIVE_BYTES_MAX)
        yield datagram
        for kind, _, body in iter_messages(datagram):
            if kind in (_NLMSG_DONE, _NLMSG_ERROR):
                if error := parse_errno(body):
                    raise OSError(error, os.strerror(error))
                return
