"""Finds this host's addresses, and the one that it uses towards another host."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import itertools
import socket
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from dray.addresses import HostPort
from dray.host.core.proc import is_virtual_interface

_SIOCGIFADDR: Final = 0x8915
_IPV6_ADDRESSES: Final = Path("/proc/net/if_inet6")
_ANY_IPV6_HOST: Final = HostPort("2001:db8::1", 9)  # selects the default route; nothing is sent


def find_source_address(destinations: Iterable[HostPort]) -> tuple[str, HostPort] | None:
    """Return the source address towards the first destination that has a route, and that one.

    Nothing is sent. Loopback addresses, as of an SSH tunnel, say nothing about the network and are
    skipped. A name leads to IPv6 only if it has no IPv4 route. Blocks while a name is resolved.
    """
    for destination, family in itertools.product(destinations, (socket.AF_INET, socket.AF_INET6)):
        with (
            contextlib.suppress(OSError, UnicodeError),  # no route, or no address of this family
            socket.socket(family, socket.SOCK_DGRAM) as probe,
        ):
            probe.connect((destination.host, destination.port))
            source: str = probe.getsockname()[0]
            if not ipaddress.ip_address(source).is_loopback:
                return source, destination
    return None


def find_default_ipv6_address() -> str:
    """Return the source address of the default IPv6 route; empty if there is none."""
    source = find_source_address([_ANY_IPV6_HOST])
    return source[0] if source and not ipaddress.ip_address(source[0]).is_link_local else ""


def read_interface_address(device: str) -> str:
    """Return the primary IPv4 address of an interface; empty if it has none."""
    # No such interface, or no address.
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        request = struct.pack("256s", device.encode()[:15])
        return socket.inet_ntoa(fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, request)[20:24])
    return ""


def find_interface(address: str) -> str:
    """Return the interface with an IPv6 or a primary IPv4 address; empty if there is none."""
    devices = {read_interface_address(device): device for _, device in socket.if_nameindex()}
    with contextlib.suppress(FileNotFoundError):  # IPv6 is disabled
        for digits, *_, device in map(str.split, _IPV6_ADDRESSES.read_text().splitlines()):
            devices[str(ipaddress.IPv6Address(int(digits, 16)))] = device
    return devices.get(address, "") if address else ""


def list_interface_addresses() -> list[str]:
    """Return the primary address of each interface that belongs to no container or VM."""
    devices = [device for _, device in socket.if_nameindex() if not is_virtual_interface(device)]
    return list(filter(None, map(read_interface_address, devices)))
