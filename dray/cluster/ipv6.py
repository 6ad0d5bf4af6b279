"""Derives the cluster's IPv6 addresses.

A container's IPv6 address is the cluster's prefix followed by its IPv4 address, so nothing is
allocated or stored for it.
"""

from __future__ import annotations

import functools
import hashlib
import ipaddress


def derive_range6(cluster_id: str) -> str:
    """Return a cluster's range: a /96 of unique local addresses (RFC 4193)."""
    global_id = hashlib.sha256(cluster_id.encode()).digest()[:5]
    prefix = b"\xfd" + global_id
    return f"{ipaddress.IPv6Address(prefix + bytes(10))}/96"


@functools.lru_cache(maxsize=16_384)
def map_to_ipv6(range6_cidr: str, ipv4: str) -> str:
    """Return the counterpart in the range of an IPv4 address, or of a subnet in CIDR notation."""
    address, _, length = ipv4.partition("/")
    mapped = ipaddress.IPv6Address(range6_cidr.partition("/")[0]) + int(
        ipaddress.IPv4Address(address)
    )
    return f"{mapped}/{96 + int(length)}" if length else str(mapped)
