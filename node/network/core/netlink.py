"""Encodes and parses netlink messages (linux/netlink.h), and selects flows in a conntrack dump."""

from __future__ import annotations

import ipaddress
import re
import struct
from collections.abc import Iterable, Iterator
from typing import Final

from dray.node.network.core.tcp_probes import TcpProbe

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
_CTA_IP_V4_SRC, _CTA_IP_V4_DST = 1, 2  # of its addresses
_CTA_PROTO_NUM, _CTA_PROTO_SRC_PORT, _CTA_PROTO_DST_PORT = 1, 2, 3  # of its protocol
_CTA_TUPLE_ZONE: Final = 3
_IPS_DST_NAT: Final = 0x20
_TCP_INFO: Final = (4, 1)  # CTA_PROTOINFO, CTA_PROTOINFO_TCP
_CTA_TCP_STATE: Final = 1
_CTA_TCP_FLAGS_BY_DIRECTION: Final = {_CTA_TUPLE_ORIG: 4, _CTA_TUPLE_REPLY: 5}
_OPEN_TCP_STATES: Final = (b"\3", b"\4", b"\5")  # ESTABLISHED, FIN_WAIT and CLOSE_WAIT
_TCP_FLAG_CLOSE_INIT: Final = 0x04  # this direction has sent the first FIN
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
    """Selects the connections from or answered by some addresses, and UDP flows to some ports.

    Attributes:
        probes: For the other ends of those addresses' open TCP connections, as found so far.
    """

    def __init__(
        self,
        addresses: Iterable[str] = (),
        udp_ports: Iterable[int] = (),
        *,
        only_unanswered: bool = False,
        silent: Iterable[str] = (),
        returned: Iterable[str] = (),
    ) -> None:
        """Take IPv4 addresses, and ports as clients name them.

        Args:
            only_unanswered: Leave out the flows that got a reply or are translated.
            silent: Those of `addresses` that lose only the connections that were balanced to them.
            returned: Further addresses, whose connections are probed but not deleted.
        """
        self._excluded_status = _IPS_SEEN_REPLY | _IPS_NAT_MASK if only_unanswered else 0
        self._addresses = _pack_addresses(addresses)
        self._silent = _pack_addresses(silent)
        self._probed = self._addresses | _pack_addresses(returned)
        self.probes: list[TcpProbe] = []
        self._udp_ports = frozenset(port.to_bytes(2, "big") for port in udp_ports)

    def build_delete_requests(self, part: bytes) -> list[bytes]:
        """Return a `CT_DELETE_MESSAGE` body for each selected connection in part of a dump."""
        if not self._may_match(part):
            return []
        bodies = (body for _, _, body in iter_messages(part) if self._may_match(body))
        flows = (parse_attributes(body[len(IPV4_BODY_HEADER) :]) for body in bodies)
        requests = []
        for flow in flows:
            status = int.from_bytes(get_attribute_value(flow, _CTA_STATUS), "big")
            # A request without the tuple would delete all connections.
            if _CTA_TUPLE_ORIG not in flow or status & self._excluded_status:
                continue
            ends = self._find_selected_ends(flow, status)
            self.probes += filter(None, (_build_probe(flow, end, status) for end in ends))
            if not self._addresses.isdisjoint(ends.values()) or self._has_udp_port(flow):
                # With its id, so that a newer connection between the same ports stays.
                keys = (flow.get(key, b"") for key in (_CTA_TUPLE_ORIG, _CTA_ID, _CTA_ZONE))
                requests.append(IPV4_BODY_HEADER + b"".join(keys))
        return requests

    def _may_match(self, data: bytes) -> bool:
        pairs = (
            (self._probed, _SOURCE_ADDRESS_PATTERN),
            (self._udp_ports, _DESTINATION_PORT_PATTERN),
        )
        return any(
            wanted and not wanted.isdisjoint(pattern.findall(data)) for wanted, pattern in pairs
        )

    def _find_selected_ends(self, flow: dict[int, bytes], status: int) -> dict[int, bytes]:
        """Return the selected addresses of a connection, by the direction in which they send."""
        ends = {}
        for direction in (_CTA_TUPLE_ORIG, _CTA_TUPLE_REPLY):
            address = get_attribute_value(flow, direction, _CTA_TUPLE_IP, _CTA_IP_V4_SRC)
            is_backend = direction == _CTA_TUPLE_REPLY and status & _IPS_DST_NAT
            if address in self._probed and (is_backend or address not in self._silent):
                ends[direction] = address
        return ends

    def _has_udp_port(self, flow: dict[int, bytes]) -> bool:
        protocol = parse_attributes(get_attribute_value(flow, _CTA_TUPLE_ORIG, _CTA_TUPLE_PROTO))
        is_udp = get_attribute_value(protocol, _CTA_PROTO_NUM) == _UDP_PROTOCOL_NUMBER
        return is_udp and get_attribute_value(protocol, _CTA_PROTO_DST_PORT) in self._udp_ports


def _pack_addresses(addresses: Iterable[str]) -> frozenset[bytes]:
    return frozenset(ipaddress.IPv4Address(address).packed for address in addresses)


def _build_probe(flow: dict[int, bytes], lost_direction: int, status: int) -> TcpProbe | None:
    """Return the probe for the end that remains of a connection; None if it needs none."""
    if get_attribute_value(flow, *_TCP_INFO, _CTA_TCP_STATE) not in _OPEN_TCP_STATES:
        return None
    if get_attribute_value(flow, _CTA_TUPLE_ORIG, _CTA_TUPLE_ZONE):  # its entry node probes it
        return None
    flags = get_attribute_value(flow, *_TCP_INFO, _CTA_TCP_FLAGS_BY_DIRECTION[lost_direction])
    if flags and flags[0] & _TCP_FLAG_CLOSE_INIT:  # the lost end has closed in time
        return None
    is_client_lost = lost_direction == _CTA_TUPLE_ORIG
    if is_client_lost and status & _IPS_NAT_MASK:  # the server may be outside the cluster
        return None
    sent = _CTA_TUPLE_REPLY if is_client_lost else _CTA_TUPLE_ORIG
    return TcpProbe(
        get_attribute_value(flow, sent, _CTA_TUPLE_IP, _CTA_IP_V4_DST),
        get_attribute_value(flow, sent, _CTA_TUPLE_PROTO, _CTA_PROTO_DST_PORT),
        get_attribute_value(flow, sent, _CTA_TUPLE_IP, _CTA_IP_V4_SRC),
        get_attribute_value(flow, sent, _CTA_TUPLE_PROTO, _CTA_PROTO_SRC_PORT),
    )
