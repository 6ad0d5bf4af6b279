"""Changes the bridge's ports over rtnetlink: hairpin mode and legacy BPF programs."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import struct
from typing import Final

from dray.node.network.core.netlink import (
    ATTRIBUTE_HEADER,
    MESSAGE_HEADER,
    NLM_F_ACK,
    encode_request,
    parse_errno,
)
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME

NETLINK_TIMEOUT_S: Final = 30.0  # the kernel makes one change of the network after the other
INTERFACE_GONE_ERRNOS: Final = (errno.ENODEV, errno.ENOENT, errno.EINVAL, errno.EOPNOTSUPP)
"""Errors of changes to an interface that has gone or has left its bridge."""

_RESPONSE_BYTES_MAX: Final = 4_096

# linux/rtnetlink.h, if_link.h
_RTM_SETLINK: Final = 19
_NLA_F_NESTED: Final = 1 << 15
_IFLA_PROTINFO: Final = 12
_IFLA_BRPORT_MODE: Final = 4
_IFINFOMSG: Final = struct.Struct("=BxHiII")  # family, type, index, flags, changed flags

_RTM_DELTFILTER: Final = 45
_TCMSG: Final = struct.Struct("=BxxxiIII")  # family, interface, handle, parent, priority
_TC_INGRESS_PARENT: Final = 0xFFFF_FFF2  # the qdisc `clsact`, on the way in
_LEGACY_FILTER_PRIORITY: Final = 0xD7A9 << 16  # only dray's filter has it; those of others stay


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
    except OSError:  # the interface does not exist
        return None


# ---- hairpins ------------------------------------------------------------------------------------
# Enables hairpin mode on containers' bridge ports, so a container can reach its own VIP. A bridge
# does not send a frame back through the port that it came from unless that port is in hairpin mode.
# It is set by netlink: the tool `bridge`, started for each new container, took a tenth of the
# network's processor time while many containers started, and a write to the port's file in /sys
# spins while others change the host's network.


class HairpinModeTracker:
    """Remembers which ports of dray's bridge are in hairpin mode."""

    def __init__(self) -> None:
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
            except OSError:  # the remaining ports are not returned as done
                break
            if not error or error in INTERFACE_GONE_ERRNOS:
                done.add(port)
    return frozenset(done)


def _encode_hairpin_request(index: int) -> bytes:
    mode = ATTRIBUTE_HEADER.pack(ATTRIBUTE_HEADER.size + 1, _IFLA_BRPORT_MODE) + b"\1\0\0\0"
    nested = ATTRIBUTE_HEADER.pack(
        ATTRIBUTE_HEADER.size + len(mode), _IFLA_PROTINFO | _NLA_F_NESTED
    )
    return _IFINFOMSG.pack(socket.AF_BRIDGE, 0, index, 0, 0) + nested + mode


# ---- legacy BPF ----------------------------------------------------------------------------------
# Detaches the legacy BPF programs that older dray versions left on container interfaces. The
# programs forward packets of established connections past the filter, and stay attached when their
# daemon ends. Two settings of connection tracking that they needed (`nf_conntrack_tcp_be_liberal`,
# `nf_conntrack_tcp_ignore_invalid_rst`) stay until the next boot: without them the kernel would
# take the next packets of connections that are open now for invalid.


def detach_legacy_bpf() -> None:
    """Detach them from the tunnel and the containers' interfaces; most hosts have none."""
    # Most hosts have nothing to detach.
    with contextlib.suppress(OSError), open_rtnetlink_socket() as netlink_socket:
        for name in (TUNNEL_NAME, *list_bridge_ports()):
            if index := interface_index(name):
                # An interface without one answers with an error, which does not matter.
                send_change_request(
                    netlink_socket,
                    _RTM_DELTFILTER,
                    _TCMSG.pack(0, index, 0, _TC_INGRESS_PARENT, _LEGACY_FILTER_PRIORITY),
                )
