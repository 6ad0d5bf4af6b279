"""Recognises the rtnetlink messages that may mean that WireGuard's routing was removed. Pure."""

from __future__ import annotations

import struct
from typing import Final

from dray.node.network.core.mesh.routing import MESH_ROUTING_TABLE
from dray.node.network.core.netlink import get_attribute_value, iter_messages, parse_attributes
from dray.node.network.core.wireguard import INTERFACE_PREFIX, ROUTING_TABLE

__all__ = ["is_wireguard_deletion"]

# linux/rtnetlink.h, linux/fib_rules.h and linux/if_link.h
_RTM_DELLINK, _RTM_DELROUTE, _RTM_DELRULE = 17, 25, 33
_LINK_HEADER_BYTES, _ROUTE_HEADER_BYTES = 16, 12  # a rule's header is as long as a route's
_IFLA_IFNAME: Final = 3
_RTA_TABLE: Final = 15  # also FRA_TABLE
_TABLES: Final = frozenset(struct.pack("=I", n) for n in (ROUTING_TABLE, MESH_ROUTING_TABLE))


def is_wireguard_deletion(datagram: bytes) -> bool:
    """Return whether one of dray's WireGuard interfaces, routes or routing rules was deleted."""
    for kind, _, body in iter_messages(datagram):
        if kind == _RTM_DELLINK:
            name = get_attribute_value(parse_attributes(body[_LINK_HEADER_BYTES:]), _IFLA_IFNAME)
            if name.startswith(INTERFACE_PREFIX.encode()):
                return True
        elif kind in (_RTM_DELROUTE, _RTM_DELRULE):
            attributes = parse_attributes(body[_ROUTE_HEADER_BYTES:])
            if get_attribute_value(attributes, _RTA_TABLE) in _TABLES:
                return True
    return False
