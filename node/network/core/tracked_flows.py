"""Selects connections in a conntrack netlink dump and builds the messages that delete them.

The formats are those of linux/netfilter/nfnetlink_conntrack.h. A host may track a million
connections, so a chunk of a dump is parsed only if it contains one of the wanted values.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from typing import Final

from dray.node.network.core.netlink import ATTRIBUTE, attributes, messages, value

__all__ = ["DELETE", "DUMP", "IPV4", "FlowFilter"]

DUMP: Final = 0x101  # types of messages
DELETE: Final = 0x102
IPV4: Final = bytes((2, 0, 0, 0))
"""How the body of each message begins."""

_ORIGINAL, _REPLY, _ID, _ZONE = 1, 2, 12, 18  # attributes of a connection
_ADDRESSES, _PROTOCOL = 1, 2  # of each of its directions
_SOURCE: Final = 1  # of its addresses
_NUMBER, _TARGET_PORT = 1, 3  # of its protocol
_UDP: Final = bytes((17,))
# Other bytes may look like a header, with a real one in their "value": so values are not consumed.
# Headers are, since a pattern that begins with plain bytes is searched several times as fast.
_SOURCES: Final = re.compile(b"%b(?=(....))" % re.escape(ATTRIBUTE.pack(8, _SOURCE)), re.DOTALL)
_PORTS: Final = re.compile(b"%b(?=(..))" % re.escape(ATTRIBUTE.pack(6, _TARGET_PORT)), re.DOTALL)


class FlowFilter:
    """Selects the connections from or answered by some addresses, and UDP flows to some ports."""

    def __init__(self, addresses: Iterable[str] = (), udp_ports: Iterable[int] = ()) -> None:
        """Take IPv4 addresses, and ports as clients name them."""
        self._addresses = frozenset(ipaddress.IPv4Address(address).packed for address in addresses)
        self._ports = frozenset(port.to_bytes(2, "big") for port in udp_ports)

    def deletions(self, part: bytes) -> list[bytes]:
        """Return the body of a `DELETE` for each selected connection in a part of a dump."""
        if not self._may_match(part):
            return []
        bodies = (body for _, _, body in messages(part) if self._may_match(body))
        flows = (attributes(body[len(IPV4) :]) for body in bodies)
        # With its id, so that a newer connection between the same ports stays.
        return [
            IPV4 + b"".join(flow.get(attribute, b"") for attribute in (_ORIGINAL, _ID, _ZONE))
            for flow in flows
            if _ORIGINAL in flow and self._selects(flow)  # without it a deletion is one of all
        ]

    def _may_match(self, data: bytes) -> bool:
        pairs = (self._addresses, _SOURCES), (self._ports, _PORTS)
        return any(
            wanted and not wanted.isdisjoint(pattern.findall(data)) for wanted, pattern in pairs
        )

    def _selects(self, flow: dict[int, bytes]) -> bool:
        sources = {value(flow, direction, _ADDRESSES, _SOURCE) for direction in (_ORIGINAL, _REPLY)}
        return bool(sources & self._addresses) or (
            value(flow, _ORIGINAL, _PROTOCOL, _NUMBER) == _UDP
            and value(flow, _ORIGINAL, _PROTOCOL, _TARGET_PORT) in self._ports
        )
