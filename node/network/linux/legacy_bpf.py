"""Detaches the legacy BPF programs that older dray versions left on container interfaces.

The programs forward packets of established connections past the filter, and stay attached when
their daemon ends. Two settings of connection tracking that they needed
(`nf_conntrack_tcp_be_liberal`, `nf_conntrack_tcp_ignore_invalid_rst`) stay until the next boot:
without them the kernel would take the next packets of connections that are open now for invalid.
"""

from __future__ import annotations

import contextlib
import struct
from typing import Final

from dray.node.network.core.table.ruleset import TUNNEL_NAME
from dray.node.network.linux.rtnetlink import (
    interface_index,
    list_bridge_ports,
    open_rtnetlink_socket,
    send_change_request,
)

__all__ = ["detach_legacy_bpf"]

_RTM_DELTFILTER: Final = 45
_TCMSG: Final = struct.Struct("=BxxxiIII")  # family, interface, handle, parent, priority
_TC_INGRESS_PARENT: Final = 0xFFFF_FFF2  # the qdisc `clsact`, on the way in
_LEGACY_FILTER_PRIORITY: Final = 0xD7A9 << 16  # only dray's filter has it; those of others stay


def detach_legacy_bpf() -> None:
    """Detach them from the tunnel and the containers' interfaces; most hosts have none."""
    with contextlib.suppress(OSError), open_rtnetlink_socket() as netlink_socket:
        for name in (TUNNEL_NAME, *list_bridge_ports()):
            if index := interface_index(name):
                # An interface without one answers with an error, which does not matter.
                send_change_request(
                    netlink_socket,
                    _RTM_DELTFILTER,
                    _TCMSG.pack(0, index, 0, _TC_INGRESS_PARENT, _LEGACY_FILTER_PRIORITY),
                )
