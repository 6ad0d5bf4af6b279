"""Encodes and parses netlink messages and attributes, as defined in linux/netlink.h."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

__all__ = [
    "ACK",
    "ATTRIBUTE",
    "HEADER",
    "aligned_length",
    "attributes",
    "error_number",
    "messages",
    "request",
    "value",
]

HEADER: Final = struct.Struct("=IHHII")  # length, type, flags, sequence number, port
ATTRIBUTE: Final = struct.Struct("=HH")  # length, type
ACK: Final = 4  # a flag: the kernel also responds on success

_NLM_F_REQUEST: Final = 1
_ATTRIBUTE_TYPE_MASK: Final = 0x3FFF
_ERRNO_FIELD: Final = struct.Struct("=i")


def request(kind: int, flags: int, number: int, body: bytes) -> bytes:
    """Return a message to the kernel, with a sequence number."""
    return HEADER.pack(HEADER.size + len(body), kind, _NLM_F_REQUEST | flags, number, 0) + body


def messages(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield type, sequence number and body of the messages in a datagram."""
    offset = 0
    while offset + HEADER.size <= len(data):
        length, kind, _, sequence, _ = HEADER.unpack_from(data, offset)
        yield kind, sequence, data[offset + HEADER.size : offset + length]
        offset += aligned_length(max(length, HEADER.size))


def error_number(answer: bytes) -> int:
    """Return the errno in the body of an acknowledgement or end of dump; 0 means success."""
    return -int(_ERRNO_FIELD.unpack_from(answer)[0])


def aligned_length(length: int) -> int:
    """Return the length of a message or attribute with its padding."""
    return (length + 3) & ~3


def attributes(data: bytes) -> dict[int, bytes]:
    """Return attributes by type, each with its header and padding."""
    by_type, offset = {}, 0
    while offset + ATTRIBUTE.size <= len(data):
        length, kind = ATTRIBUTE.unpack_from(data, offset)
        end = offset + aligned_length(max(length, ATTRIBUTE.size))
        by_type[kind & _ATTRIBUTE_TYPE_MASK], offset = data[offset:end], end
    return by_type


def value(found: dict[int, bytes], first: int, *below: int) -> bytes:
    """Return the value of a nested attribute; empty without one."""
    attribute = found.get(first)
    if attribute is None:
        return b""
    inner = attribute[ATTRIBUTE.size : ATTRIBUTE.unpack_from(attribute)[0]]
    return value(attributes(inner), *below) if below else inner
