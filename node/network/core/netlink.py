"""Encodes and parses netlink messages (linux/netlink.h), and selects flows in a conntrack dump."""

from __future__ import annotations

import ipaddress
import re
import struct
from collections.abc import Iterable, Iterator
from typing import Final

MESSAGE_HEADER: Final = struct.Struct("=IHHII")  # length, type, flags, sequence number, port
ATTRIBUTE_HEADER: Final = struct.Struct("=HH")  # length, type
NLM_F_ACK: Final = 4  # a flag: the kernel also responds on success

_NLM_F_REQUEST: Final = 1
_ATTRIBUTE_TYPE_MASK: Final = 0x3FFF
_ERRNO_FIELD: Final = struct.Struct("=i")


def encode_request(kind: int, flags: int, number: int, body: bytes) -> bytes:
    """Return a message to the kernel, with a sequence number."""
    return (
        MESSAGE_HEADER.pack(
            MESSAGE_HEADER.size + len(body), kind, _NLM_F_REQUEST | flags, number, 0
        )
        + body
    )


def iter_messages(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield type, sequence number and body of the messages in a datagram."""
    offset = 0
    while offset + MESSAGE_HEADER.size <= len(data):
        length, kind, _, sequence, _ = MESSAGE_HEADER.unpack_from(data, offset)
        yield kind, sequence, data[offset + MESSAGE_HEADER.size : offset + length]
        offset += aligned_length(max(length, MESSAGE_HEADER.size))


def parse_errno(answer: bytes) -> int:
    """Return the errno in the body of an acknowledgement or end of dump; 0 means success."""
    return -int(_ERRNO_FIELD.unpack_from(answer)[0])


def aligned_length(length: int) -> int:
    """Return the length of a message or attribute with its padding."""
    return (length + 3) & ~3


def parse_attributes(data: bytes) -> dict[int, bytes]:
    """Return attributes by type, each with its header and padding."""
    by_type, offset = {}, 0
    while offset + ATTRIBUTE_HEADER.size <= len(data):
        length, kind = ATTRIBUTE_HEADER.unpack_from(data, offset)
        end = offset + aligned_length(max(length, ATTRIBUTE_HEADER.size))
        by_type[kind & _ATTRIBUTE_TYPE_MASK], offset = data[offset:end], end
    return by_type


def get_attribute_value(found: dict[int, bytes], first: int, *below: int) -> bytes:
    """Return the value of a nested attribute; empty without one."""
    attribute = found.get(first)
    if attribute is None:
        return b""
    inner = attribute[ATTRIBUTE_HEADER.size : ATTRIBUTE_HEADER.unpack_from(attribute)[0]]
    return get_attribute_value(parse_attributes(inner), *below) if below else inner


CT_DUMP_MESSAGE: Final = 0x101  # types of messages
CT_DELETE_MESSAGE: Final = 0x102
IPV4_BODY_HEADER: Final = bytes((2, 0, 0, 0))
"""How the body of each message begins."""

_CTA_TUPLE_ORIG, _CTA_TUPLE_REPLY, _CTA_ID, _CTA_ZONE = 1, 2, 12, 18  # attributes of a connection
_CTA_STATUS, _IPS_SEEN_REPLY, _IPS_NAT_MASK = 3, 0x02, 0x30  # another one, and its bits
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


# ---- tracked flows -------------------------------------------------------------------------------
# Selects connections in a conntrack netlink dump and builds the messages that delete them. The
# formats are those of linux/netfilter/nfnetlink_conntrack.h. A host may track a million
# connections, so a chunk of a dump is parsed only if it contains one of the wanted values.


class ConntrackFilter:
    """Selects the connections from or answered by some addresses, and UDP flows to some ports."""

    def __init__(
        self,
        addresses: Iterable[str] = (),
        udp_ports: Iterable[int] = (),
        *,
        only_unanswered: bool = False,
    ) -> None:
        """Take IPv4 addresses, and ports as clients name them.

        Args:
            only_unanswered: Leave out the flows that got a reply or are translated.
        """
        self._excluded_status = _IPS_SEEN_REPLY | _IPS_NAT_MASK if only_unanswered else 0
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
        if int.from_bytes(get_attribute_value(flow, _CTA_STATUS), "big") & self._excluded_status:
            return False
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
