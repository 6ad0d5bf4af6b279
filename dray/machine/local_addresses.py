"""Checks whether an IP address belongs to this host."""

from __future__ import annotations

import socket

__all__ = ["is_local_address"]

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
    except OSError:
        return False
    return True
