"""Builds regular expressions that match the addresses of networks, in any spelling.

Caddy 2.6 cannot compare a header with a network, and later versions do it with a matcher that 2.6
rejects. A proxy's start-up file must work with all of them.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

_GROUP_COUNT: Final = 8
_ANY_GROUP: Final = "[0-9a-f]{1,4}"
_DIGITS: Final = "0123456789abcdef"


def build_address_pattern(networks: Iterable[str]) -> str:
    """Return a pattern for an address in one of the networks; use it without regard to case."""
    patterns = (
        _build_ipv4_pattern(network)
        if isinstance(network, IPv4Network)
        else _build_ipv6_pattern(network)
        for network in map(ip_network, networks)
    )
    return _join(patterns)


def _build_ipv4_pattern(network: IPv4Network) -> str:
    bounds = zip(network.network_address.packed, network.broadcast_address.packed, strict=True)
    octets = (
        "[0-9]{1,3}" if high - low == 255 else _join(map(str, range(low, high + 1)))
        for low, high in bounds
    )
    return "(?:::ffff:)?" + r"\.".join(octets)  # a dual-stack balancer may write it as IPv6


def _build_ipv6_pattern(network: IPv6Network) -> str:
    lows = network.network_address.exploded.split(":")
    highs = network.broadcast_address.exploded.split(":")
    groups = list(map(_build_group_pattern, lows, highs, strict=True))
    spellings = [":".join(groups)]
    # "::" stands for the groups from `start` to `end`, which must be allowed to be zero.
    for start in range(_GROUP_COUNT):
        if all(group == _ANY_GROUP for group in groups[start:]):
            spellings = [*spellings[1:], ":".join([*groups[:start], "[0-9a-f:]+"])]
            break
        for end in range(start + 1, _GROUP_COUNT + 1):
            if lows[end - 1] != "0000":
                break
            spellings.append(f"{':'.join(groups[:start])}::{':'.join(groups[end:])}")
    return _join(spellings)


def _build_group_pattern(low: str, high: str) -> str:
    """Return a pattern for a group between two bounds, with or without leading zeros."""
    if (low, high) == ("0000", "ffff"):
        return _ANY_GROUP
    digits = [
        first if first == last else f"[{_DIGITS[int(first, 16) : int(last, 16) + 1]}]"
        for first, last in zip(low, high, strict=True)
    ]
    longest, shortest = (len(bound.lstrip("0") or "0") for bound in (high, low))
    return "0*" + _join("".join(digits[-length:]) for length in range(shortest, longest + 1))


def _join(patterns: Iterable[str]) -> str:
    first, *rest = patterns
    return f"(?:{'|'.join((first, *rest))})" if rest else first
