"""Selects connections in a conntrack netlink dump and builds the messages that delete them.

The formats are those of linux/netfilter/nfnetlink_conntrack.h. A host may track a million
connections, so a chunk of a dump is parsed only if it contains one of the wanted values.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from typing import Final

from dray.node.network.core.netlink import (
    ATTRIBUTE_HEADER,
    get_attribute_value,
    iter_messages,
    parse_attributes,
)

__all__ = ["CT_DELETE_MESSAGE", "CT_DUMP_MESSAGE", "IPV4_BODY_HEADER", "ConntrackFilter"]

CT_DUMP_MESSAGE: Final = 0x101  # types of messages
CT_DELETE_MESSAGE: Final = 0x102
IPV4_BODY_HEADER: Final = bytes((2, 0, 0, 0))
"""How the body of each message begins."""

_CTA_TUPLE_ORIG, _CTA_TUPLE_REPLY, _CTA_ID, _CTA_ZONE = 1, 2, 12, 18  # attributes of a connection
_CTA_TUPLE_IP, _CTA_TUPLE_PROTO = 1, 2  # of each of its directions
_CTA_IP_V4_SRC: Final = 1  # of its addresses
_CTA_PROTO_NUM, _CTA_PROTO_DST_PORT = 1, 3  # of its protocol
_UDP_PROTOCOL_NUMBER: Final = bytes((17,))
# Other bytes may look like a header, with a real one in their "value": so values are not consumed.
# Headers are, since a pattern that begins with plain bytes is searched several times as fast.
_SOURCE_ADDRESS_PATTERN: Final = re.compile(
    b"%b(?=(....))" % re.escape(ATTRIBUTE_HEADER.pack(8, _CTA_IP_V4_SRC)), re.DOTALL
)
_DESTINATION_PORT_PATTERN: Final = re.compile(
    b"%b(?=(..))" % re.escape(ATTRIBUTE_HEADER.pack(6, _CTA_PROTO_DST_PORT)), re.DOTALL
)


class ConntrackFilter:
    """Selects the connections from or answered by some addresses, and UDP flows to some ports."""

    def __init__(self, addresses: Iterable[str] = (), udp_ports: Iterable[int] = ()) -> None:
        """Take IPv4 addresses, and ports as clients name them."""
        self._addresses = frozenset(ipaddress.IPv4Address(address).packed for address in addresses)
        self._udp_ports = frozenset(port.to_bytes(2, "big") for port in udp_ports)

    def build_delete_requests(self, part: bytes) -> list[bytes]:
        """Return a `CT_DELETE_MESSAGE` body for each selected connection in part of a dump."""
        if not self._may_match(part):
            return []
        bodies = (body for _, _, body in iter_messages(part) if self._may_match(body))
        flows = (parse_attributes(body[len(IPV4_BODY_HEADER) :]) for body in bodies)
        # With its id, so that a newer connection between the same ports stays.
        return [
            IPV4_BODY_HEADER
            + b"".join(
                flow.get(attribute, b"") for attribute in (_CTA_TUPLE_ORIG, _CTA_ID, _CTA_ZONE)
            )
            for flow in flows
            if _CTA_TUPLE_ORIG in flow and self._matches_flow(flow)  # else it would delete all
        ]

    def _may_match(self, data: bytes) -> bool:
        pairs = (
            (self._addresses, _SOURCE_ADDRESS_PATTERN),
            (self._udp_ports, _DESTINATION_PORT_PATTERN),
        )
        return any(
            wanted and not wanted.isdisjoint(pattern.findall(data)) for wanted, pattern in pairs
        )

    def _matches_flow(self, flow: dict[int, bytes]) -> bool:
        sources = {
            get_attribute_value(flow, direction, _CTA_TUPLE_IP, _CTA_IP_V4_SRC)
            for direction in (_CTA_TUPLE_ORIG, _CTA_TUPLE_REPLY)
        }
        return bool(sources & self._addresses) or (
            get_attribute_value(flow, _CTA_TUPLE_ORIG, _CTA_TUPLE_PROTO, _CTA_PROTO_NUM)
            == _UDP_PROTOCOL_NUMBER
            and get_attribute_value(flow, _CTA_TUPLE_ORIG, _CTA_TUPLE_PROTO, _CTA_PROTO_DST_PORT)
            in self._udp_ports
        )
