"""Parses sockets, routes and local addresses from the files in /proc/net.

These files exist on every host, even where the `ip` program is missing.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dray.machine.core.ranges import HostRoute

_TCP_STATE_LISTEN: Final = "0A"
_VIRTUAL_DEVICE_PATTERN: Final = re.compile(r"$|lo$|docker|br-|veth|dray|virbr|cni|flannel|podman")
_ROUTE_FLAG_GATEWAY: Final = 0x2  # RTF_GATEWAY
# Number, local and remote address, state, five fields, inode.
_SOCKET_LINE_PATTERN: Final = re.compile(
    r"^ *\d+: [0-9A-F]+:([0-9A-F]{4}) [0-9A-F]+:[0-9A-F]{4} ([0-9A-F]{2}) (?:\S+ +){5}(\d+) ",
    re.MULTILINE,
)
# Interface, destination, gateway, flags, two counters, metric, mask.
_ROUTE_LINE_PATTERN: Final = re.compile(
    r"^(\S+)\t([0-9A-F]{8})\t[0-9A-F]{8}\t([0-9A-F]{4})\t\d+\t\d+\t(\d+)\t([0-9A-F]{8})\t",
    re.MULTILINE,
)


@dataclass(frozen=True, slots=True)
class BoundPort:
    """A port that a local socket is bound to.

    Attributes:
        port: "7401/udp".
        inode: The socket's inode, which identifies its process.
    """

    port: str
    inode: int


def parse_bound_ports(text: str, protocol: str) -> tuple[BoundPort, ...]:
    """Return the ports that are taken.

    Args:
        text: /proc/net/tcp, udp, tcp6 or udp6.
        protocol: "tcp" or "udp". Of TCP's sockets only those that listen count.
    """
    return tuple(
        BoundPort(f"{int(number, 16)}/{protocol}", int(inode))
        for number, state, inode in _SOCKET_LINE_PATTERN.findall(text)
        if protocol == "udp" or state == _TCP_STATE_LISTEN
    )


def parse_routes(text: str) -> tuple[HostRoute, ...]:
    """Return the routes of /proc/net/route, those of the lowest metric first."""
    by_metric = []
    for device, destination, flags, metric, mask in _ROUTE_LINE_PATTERN.findall(text):
        cidr = f"{ipaddress.ip_network(f'{_parse_hex_ipv4(destination)}/{_parse_hex_ipv4(mask)}')}"
        route = HostRoute(
            "default" if cidr == "0.0.0.0/0" else cidr,
            "" if device == "*" else device,
            is_on_link=not int(flags, 16) & _ROUTE_FLAG_GATEWAY,
        )
        by_metric.append((int(metric), route))
    return tuple(route for _, route in sorted(by_metric, key=lambda pair: pair[0]))


def default_interface(host_routes: Sequence[HostRoute]) -> str:
    """Return the interface that leads to other hosts; empty if that is ambiguous.

    It is that of the default route, or the only one that belongs to no container or VM.
    """
    for route in host_routes:
        if route.destination == "default" and route.device:
            return route.device
    devices = {route.device for route in host_routes if not is_virtual_interface(route.device)}
    return devices.pop() if len(devices) == 1 else ""


def parse_ipv6_addresses(text: str) -> tuple[str, ...]:
    """Return the addresses in /proc/net/if_inet6."""
    words = re.findall(r"^[0-9a-f]{32}", text, re.MULTILINE)
    return tuple(str(ipaddress.IPv6Address(bytes.fromhex(word))) for word in words)


def is_virtual_interface(device: str) -> bool:
    """Return whether an interface is the loopback, or belongs to containers or VMs."""
    return _VIRTUAL_DEVICE_PATTERN.match(device) is not None


def _parse_hex_ipv4(text: str) -> str:
    """Return an IPv4 address that the kernel wrote as a number of this host's byte order."""
    return str(ipaddress.IPv4Address(int.from_bytes(bytes.fromhex(text), "little")))


def process_display_name(argv: Sequence[str]) -> str:
    """Return a process's display name: "nginx", or "dray node run" for one of dray's own."""
    for index, word in enumerate(argv):
        if word.rpartition("/")[2] == "dray" or word.startswith("dray."):
            return " ".join(
                (
                    "dray",
                    *(argument for argument in argv[index + 1 : index + 3] if argument[0] != "-"),
                )
            )
        if "/etc/dray/" in word:
            return "dray's etcd"
    # Some write a title there: "sshd: /usr/sbin/sshd -D".
    return argv[0].partition(" ")[0].rstrip(":").rpartition("/")[2] if argv else ""
