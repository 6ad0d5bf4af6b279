"""Builds the VXLAN datagram of a ping between two nodes, as their tunnel would. Pure."""

from __future__ import annotations

import ipaddress
import struct
from typing import Final

from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.plan import VXLAN_VNI, derive_tunnel_mac

_VXLAN_HEADER: Final = struct.pack("!II", 1 << 27, VXLAN_VNI << 8)  # RFC 7348
_ETHERTYPE_IPV4: Final = b"\x08\x00"
_IPV4_HEADER: Final = struct.Struct("!BBHHHBBH4s4s")
_VERSION_AND_LENGTH: Final = 0x45
_TTL: Final = 64
_PROTOCOL_ICMP: Final = 1


def encapsulate_ping(request: bytes, source_subnet: str, target_subnet: str) -> bytes:
    """Return the UDP payload that carries an ICMP message between the gateways of two subnets."""
    source, target = (
        ipaddress.IPv4Address(gateway_address_of(subnet)).packed
        for subnet in (source_subnet, target_subnet)
    )
    fields = (_VERSION_AND_LENGTH, 0, _IPV4_HEADER.size + len(request), 0, 0, _TTL, _PROTOCOL_ICMP)
    total = sum(struct.unpack("!10H", _IPV4_HEADER.pack(*fields, 0, source, target)))
    header = _IPV4_HEADER.pack(*fields, -total % 0xFFFF, source, target)
    macs = (derive_tunnel_mac(subnet).replace(":", "") for subnet in (target_subnet, source_subnet))
    return _VXLAN_HEADER + bytes.fromhex("".join(macs)) + _ETHERTYPE_IPV4 + header + request
