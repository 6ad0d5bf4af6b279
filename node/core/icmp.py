"""Writes ICMP echo requests and reads their replies (RFC 792), for IPv4. Pure."""

from __future__ import annotations

import struct
from typing import Final

__all__ = ["PACKET_BYTES_MIN", "echo_request", "parse_echo_reply"]

_REQUEST: Final = 8
_REPLY: Final = 0
_HEADER: Final = struct.Struct("!BBHHH")
_IP_BYTES: Final = 20
PACKET_BYTES_MIN: Final = _IP_BYTES + _HEADER.size
"""Bytes of a packet without a payload."""


def echo_request(identifier: int, sequence: int, size: int = PACKET_BYTES_MIN) -> bytes:
    """Return an ICMP echo request (RFC 792); both numbers are 16 bits.

    Args:
        identifier: Tells our requests from those of others.
        sequence: Comes back with the reply.
        size: Of the whole IPv4 packet, bytes; the payload is zeros.
    """
    zero = _HEADER.pack(_REQUEST, 0, 0, identifier, sequence)
    total = sum(struct.unpack("!4H", zero))
    total = (total & 0xFFFF) + (total >> 16)
    return _HEADER.pack(_REQUEST, 0, 0xFFFF & ~total, identifier, sequence) + bytes(
        size - PACKET_BYTES_MIN
    )


def parse_echo_reply(packet: bytes, identifier: int) -> tuple[str, int]:
    """Return (source, sequence) of a reply to our request; the source is empty otherwise."""
    length = (packet[0] & 0x0F) * 4 if packet else 0
    if length < _IP_BYTES or len(packet) < length + _HEADER.size:
        return "", 0
    kind, _, _, reply_id, sequence = _HEADER.unpack_from(packet, length)
    if kind != _REPLY or reply_id != identifier:
        return "", 0
    return "{}.{}.{}.{}".format(*packet[12:16]), sequence
