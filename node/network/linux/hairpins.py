"""Enables hairpin mode on containers' bridge ports, so a container can reach its own VIP.

A bridge does not send a frame back through the port that it came from unless that port is in
hairpin mode. It is set by netlink: the tool `bridge`, started for each new container, took a tenth
of the network's processor time while many containers started, and a write to the port's file in
/sys spins while others change the host's network.
"""

from __future__ import annotations

import socket
import struct
from typing import Final

from dray.node.network.linux.rtnetlink import (
    INTERFACE_GONE_ERRNOS,
    interface_index,
    list_bridge_ports,
    open_rtnetlink_socket,
    send_change_request,
)

__all__ = ["HairpinModeTracker"]

# linux/rtnetlink.h, if_link.h
_RTM_SETLINK: Final = 19
_NLA_F_NESTED: Final = 1 << 15
_IFLA_PROTINFO: Final = 12
_IFLA_BRPORT_MODE: Final = 4
_IFINFOMSG: Final = struct.Struct("=BxHiII")  # family, type, index, flags, changed flags
_ATTRIBUTE_HEADER: Final = struct.Struct("=HH")  # length, type


class HairpinModeTracker:
    """Remembers which ports of dray's bridge are in hairpin mode."""

    def __init__(self) -> None:
        """Know of no port."""
        self._configured_ports: frozenset[str] = frozenset()

    def enable_on_new_ports(self) -> None:
        """Set hairpin mode on every port that has joined the bridge since the last call.

        What fails is tried again with the next call; the check of the host reports it.
        """
        ports = list_bridge_ports()
        new = ports - self._configured_ports
        self._configured_ports = (
            (ports & self._configured_ports) | _enable_hairpin_mode(new) if new else ports
        )


def _enable_hairpin_mode(ports: frozenset[str]) -> frozenset[str]:
    """Return the ports that are in hairpin mode now, or have gone."""
    done = set()
    with open_rtnetlink_socket() as netlink_socket:
        for port in ports:
            index = interface_index(port)
            try:
                error = (
                    send_change_request(
                        netlink_socket, _RTM_SETLINK, _encode_hairpin_request(index)
                    )
                    if index
                    else 0
                )
            except OSError:
                break
            if not error or error in INTERFACE_GONE_ERRNOS:
                done.add(port)
    return frozenset(done)


def _encode_hairpin_request(index: int) -> bytes:
    mode = _ATTRIBUTE_HEADER.pack(_ATTRIBUTE_HEADER.size + 1, _IFLA_BRPORT_MODE) + b"\1\0\0\0"
    nested = _ATTRIBUTE_HEADER.pack(
        _ATTRIBUTE_HEADER.size + len(mode), _IFLA_PROTINFO | _NLA_F_NESTED
    )
    return _IFINFOMSG.pack(socket.AF_BRIDGE, 0, index, 0, 0) + nested + mode
