"""Sends ICMP echo requests to one host at a time, for early failure detection in gossip."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from typing import Final

from dray.node.core.icmp import build_echo_request, parse_echo_reply

__all__ = ["EchoSocket"]

REPLIES_PER_READ_MAX: Final = (
    16  # read at a time; other programs' pings of the same host are among them
)
_SOL_RAW: Final = 255  # linux/icmp.h: the set bits of a filter are the types that are dropped
_ICMP_FILTER: Final = 1
_ECHO_REPLY_ONLY_FILTER: Final = struct.pack("=I", 0xFFFF_FFFE)
_PACKET_BYTES_MAX: Final = 68  # the longest IP header, and that of ICMP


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
    with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        raw_socket = cleanup.enter_context(socket.socket(socket.AF_INET, kind, socket.IPPROTO_ICMP))
        raw_socket.setsockopt(_SOL_RAW, _ICMP_FILTER, _ECHO_REPLY_ONLY_FILTER)
        raw_socket.bind((own_host, 0))
        cleanup.pop_all()
        return raw_socket
    return None
