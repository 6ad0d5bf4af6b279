"""Finds out which IP addresses belong to this host."""

from __future__ import annotations

import ipaddress
import socket

_DISCARD_PORT = 9


def is_local_address(address: str) -> bool:
    """Return whether this host has an IP address. Sends nothing.

    Binding alone proves nothing with `ip_nonlocal_bind`, but there is no route from a foreign
    source address.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
            probe.connect((address, _DISCARD_PORT))
    except OSError:  # the kernel refuses a foreign address
        return False
    return True


def parse_local_addresses(text: str) -> tuple[str, ...]:
    """Return the host's own IPv4 addresses from /proc/net/fib_trie, sorted."""
    addresses, address = set(), ""
    for line in text.splitlines():
        match line.split():
            case ["|--", leaf]:
                address = leaf
            case ["/32", "host", "LOCAL"] if address:
                addresses.add(address)
    return tuple(sorted(addresses, key=ipaddress.IPv4Address))
