"""Encodes and parses netlink messages and attributes, as defined in linux/netlink.h."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

__all__ = [
    "ATTRIBUTE_HEADER",
    "MESSAGE_HEADER",
    "NLM_F_ACK",
    "aligned_length",
    "encode_request",
    "get_attribute_value",
    "iter_messages",
    "parse_attributes",
    "parse_errno",
]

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
