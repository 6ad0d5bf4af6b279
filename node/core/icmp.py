"""Writes ICMP echo requests and reads their replies (RFC 792), for IPv4. Pure."""

from __future__ import annotations

import struct
from typing import Final

_ECHO_REQUEST_TYPE: Final = 8
_ECHO_REPLY_TYPE: Final = 0
_ICMP_HEADER: Final = struct.Struct("!BBHHH")
_IP_HEADER_BYTES: Final = 20
PACKET_BYTES_MIN: Final = _IP_HEADER_BYTES + _ICMP_HEADER.size
"""Bytes of a packet without a payload."""


def build_echo_request(identifier: int, sequence: int, size: int = PACKET_BYTES_MIN) -> bytes:
    """Return an ICMP echo request (RFC 792); both numbers are 16 bits.

    Args:
        identifier: Tells our requests from those of others.
        sequence: Comes back with the reply.
        size: Of the whole IPv4 packet, bytes; the payload is zeros.
    """
    zero = _ICMP_HEADER.pack(_ECHO_REQUEST_TYPE, 0, 0, identifier, sequence)
    total = sum(struct.unpack("!4H", zero))
    total = (total & 0xFFFF) + (total >> 16)
    return _ICMP_HEADER.pack(_ECHO_REQUEST_TYPE, 0, 0xFFFF & ~total, identifier, sequence) + bytes(
        size - PACKET_BYTES_MIN
    )


def parse_echo_reply(packet: bytes, identifier: int) -> tuple[str, int]:
    """Return (source, sequence) of a reply to our request; the source is empty otherwise."""
    length = (packet[0] & 0x0F) * 4 if packet else 0
    if length < _IP_HEADER_BYTES or len(packet) < length + _ICMP_HEADER.size:
        return "", 0
    kind, _, _, reply_id, sequence = _ICMP_HEADER.unpack_from(packet, length)
    if kind != _ECHO_REPLY_TYPE or reply_id != identifier:
        return "", 0
    return "{}.{}.{}.{}".format(*packet[12:16]), sequence
