"""Finds the address of a published port that names none.

It is the node's default address, from Docker's settings. An imported port instead keeps the
addresses that it had under Compose, because Docker ignores `ip` for Compose's networks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from dray.cluster.ingress import PROXY
from dray.cluster.port_ranges import expand_ports, is_long_range
from dray.model import PortProtocol, PublishedPort, PublishMode


def choose_default_address(project: str, node_default: str) -> str:
    """Return the address of a project's ports that name none; empty: all."""
    # Enabling the ingress proxies is a request to serve the outside.
    return "" if project == PROXY.project else node_default


def bind_ports(ports: tuple[PublishedPort, ...], address: str) -> tuple[PublishedPort, ...]:
    """Return the ports as a node with this default address publishes them."""
    if not address:
        return ports
    return tuple(replace(port, host_ip=port.host_ip or address) for port in ports)


def keep_imported_addresses(
    ports: Iterable[PublishedPort], bound: Iterable[PublishedPort], *, has_ipv6: bool
) -> Iterator[PublishedPort]:
    """Yield the ports with the addresses of `ComposeContainer.bound_ports`."""
    addresses: dict[tuple[int, PortProtocol], set[str]] = {}
    for port in expand_ports(bound):
        addresses.setdefault((port.target, port.protocol), set()).add(port.host_ip)
    twins = []
    for port in ports:
        found = () if port.host_ip else addresses.get((port.target, port.protocol), ())
        takes_ipv6 = has_ipv6 and port.mode is PublishMode.INGRESS and not is_long_range(port)
        usable = [address for address in found if takes_ipv6 or ":" not in address]
        first, *others = sorted(usable, key=lambda address: ":" in address) or [port.host_ip]
        yield replace(port, host_ip=first)
        twins += [replace(port, host_ip=address) for address in others]
    yield from twins  # last, so that consecutive ports still form ranges
