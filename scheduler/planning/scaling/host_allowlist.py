"""Checks a Prometheus host against the operator's allowlist (`prometheus_hosts`).

Anyone who may deploy a project chooses the address, and the leader can reach hosts that its users
cannot.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address, ip_network

__all__ = ["is_host_allowed"]


def is_host_allowed(host: str, allowed: Iterable[str]) -> bool:
    """Return whether the allowlist matches a host.

    Args:
        host: A name or an address.
        allowed: Names, addresses, ranges, `*.example.com` for all names below one, and `*` for all.
    """
    return any(_matches_pattern(pattern.strip().lower(), host.lower()) for pattern in allowed)


def _matches_pattern(allowed: str, host: str) -> bool:
    if allowed in ("*", host):
        return bool(host)
    try:
        address = ip_address(host)
    except ValueError:
        return allowed.startswith("*.") and host.endswith(allowed[1:])
    try:
        return address in ip_network(allowed, strict=False)
    except ValueError:  # a name
        return False
