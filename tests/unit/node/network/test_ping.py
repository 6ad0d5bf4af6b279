"""ICMP echo requests and replies, as RFC 792 has them."""

from __future__ import annotations

import struct

import pytest

from dray.node.core.icmp import build_echo_request, parse_echo_reply
from dray.node.network.linux.ping import mtu_probe_sizes

ADDRESSES = bytes([10, 192, 4, 1, 10, 192, 2, 1])


def packet(icmp: bytes, options: bytes = b"") -> bytes:
    """Return an IPv4 packet from 10.192.4.1."""
    length = 5 + len(options) // 4
    return bytes([0x40 | length]) + bytes(11) + ADDRESSES + options + icmp


@pytest.mark.parametrize(("identifier", "sequence"), [(0, 0), (1, 2), (0xFFFF, 0xFFFF)])
def test_an_echo_request_has_a_valid_checksum(identifier: int, sequence: int) -> None:
    """The checksum makes the ones' complement sum of the message all ones."""
    total = sum(struct.unpack("!4H", build_echo_request(identifier, sequence)))
    assert (total & 0xFFFF) + (total >> 16) == 0xFFFF


def test_an_echo_request_has_the_probed_size() -> None:
    """With the 20 bytes of the IPv4 header; zeros do not change the checksum."""
    assert build_echo_request(1, 2, 1450) == build_echo_request(1, 2) + bytes(1450 - 28)


def test_mtu_probe_sizes_cover_common_network_mtus() -> None:
    """Those of common networks within a few bytes, whatever the interface says."""
    for interface in (1_450, 8_950):
        sizes = mtu_probe_sizes(interface)
        assert sizes[0] == interface
        assert sizes[-1] < 576
        assert len(sizes) < 150
        for outside in (1_500, 1_492, 1_460, 1_420, 1_400, 1_380, 1_280):
            inside = outside - 50
            assert any(inside - 10 < size <= inside for size in sizes)


@pytest.mark.parametrize(
    ("received", "who"),
    [
        (packet(struct.pack("!BBHHH", 0, 0, 0, 7, 1)), "10.192.4.1"),
        (packet(struct.pack("!BBHHH", 0, 0, 0, 7, 1) + b"more", b"\0\0\0\0"), "10.192.4.1"),
        (packet(struct.pack("!BBHHH", 0, 0, 0, 8, 1)), ""),
        (packet(struct.pack("!BBHHH", 8, 0, 0, 7, 1)), ""),
        (packet(b"\0\0\0"), ""),
        (b"", ""),
        (b"\x40" + bytes(40), ""),
    ],
    ids=["reply", "options", "anothers", "request", "short", "empty", "malformed"],
)
def test_only_replies_to_own_requests_are_accepted(received: bytes, who: str) -> None:
    """Only replies to our own requests count; anything else that arrives is passed over."""
    assert parse_echo_reply(received, 7)[0] == who
