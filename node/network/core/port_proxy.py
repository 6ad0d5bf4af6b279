"""Chooses the loopback addresses through which IPv6 clients reach published ports.

The kernel cannot translate IPv6 to IPv4, so a proxy accepts these clients. It connects to the same
port on a loopback address, and the IPv4 table balances that connection like any other. The table
rejects what it has not translated, so no other program of the host gets such a client.
"""

from __future__ import annotations

import contextlib
import hashlib
import ipaddress
from typing import Final

__all__ = ["PROXY_TARGET_RANGE", "derive_proxy_target", "normalize_host_ip"]

PROXY_TARGET_RANGE: Final = "127.254.0.0/16"


def normalize_host_ip(host_ip: str) -> str:
    """Return the canonical form of an address; other text is returned as it is."""
    with contextlib.suppress(ValueError):
        return str(ipaddress.ip_address(host_ip))
    return host_ip


def derive_proxy_target(host_ip: str) -> str:
    """Return the address that stands for an IPv6 `host_ip`, or for an empty one."""
    if not host_ip:
        return "127.254.0.1"
    high, low = hashlib.sha256(normalize_host_ip(host_ip).encode()).digest()[:2]
    return f"127.254.{1 + high % 255}.{low}"
