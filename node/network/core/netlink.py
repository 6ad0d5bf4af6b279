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

_REQUEST: Final = 1
_TYPE_BITS: Final = 0x3FFF
_STATUS: Final = struct.Struct("=i")


def request(kind: int, flags: int, number: int, body: bytes) -> bytes:
    """Return a message to the kernel, with a sequence number."""
    return HEADER.pack(HEADER.size + len(body), kind, _REQUEST | flags, number, 0) + body


def messages(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield type, sequence number and body of the messages in a datagram."""
    at = 0
    while at + HEADER.size <= len(data):
        length, kind, _, sequence, _ = HEADER.unpack_from(data, at)
        yield kind, sequence, data[at + HEADER.size : at + length]
        at += aligned_length(max(length, HEADER.size))


def error_number(answer: bytes) -> int:
    """Return the errno in the body of an acknowledgement or end of dump; 0 means success."""
    return -int(_STATUS.unpack_from(answer)[0])


def aligned_length(length: int) -> int:
    """Return the length of a message or attribute with its padding."""
    return (length + 3) & ~3


def attributes(data: bytes) -> dict[int, bytes]:
    """Return attributes by type, each with its header and padding."""
    by_type, at = {}, 0
    while at + ATTRIBUTE.size <= len(data):
        length, kind = ATTRIBUTE.unpack_from(data, at)
        end = at + aligned_length(max(length, ATTRIBUTE.size))
        by_type[kind & _TYPE_BITS], at = data[at:end], end
    return by_type


def value(found: dict[int, bytes], first: int, *below: int) -> bytes:
    """Return the value of a nested attribute; empty without one."""
    attribute = found.get(first)
    if attribute is None:
        return b""
    inner = attribute[ATTRIBUTE.size : ATTRIBUTE.unpack_from(attribute)[0]]
    return value(attributes(inner), *below) if below else inner
