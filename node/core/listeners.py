"""Describes the TCP ports that a container listens on, and parses those that it declares."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

_TCP_RANGE: Final = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/tcp)?")
_RANGE_PORTS_MAX: Final = 256  # longer ranges are for ports that are opened on demand


@dataclass(frozen=True, slots=True)
class Listeners:
    """The ports that others can connect to over IPv4, and those that are bound elsewhere."""

    public: frozenset[int] = frozenset()
    loopback: frozenset[int] = frozenset()
    ipv6_only: frozenset[int] = frozenset()


def parse_tcp_ports(entries: Iterable[str]) -> frozenset[int]:
    """Return the TCP ports among entries of `expose`, such as "80", "53/udp" or "7000-7002"."""
    matches = filter(None, map(_TCP_RANGE.fullmatch, entries))
    ranges = (range(int(match[1]), int(match[2] or match[1]) + 1) for match in matches)
    return frozenset(port for ports in ranges for port in ports[:_RANGE_PORTS_MAX])
