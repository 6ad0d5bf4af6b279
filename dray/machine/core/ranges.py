"""Finds host routes that overlap with the cluster's address ranges.

The ranges are cluster-wide, and a host may already use part of one. dray never takes over such a
range: it reports the conflict and changes nothing.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TypeAlias

_Network: TypeAlias = "ipaddress.IPv4Network | ipaddress.IPv6Network"


@dataclass(frozen=True, slots=True)
class HostRoute:
    """A route of the host.

    Attributes:
        destination: CIDR, or one address; "default" for the default route.
        device: Name of the interface; empty for one without, such as "unreachable".
        is_on_link: Whether the destination is directly connected rather than behind a router.
    """

    destination: str
    device: str = ""
    is_on_link: bool = True


def describe_range_conflicts(
    ranges: Sequence[str],
    routes: Iterable[HostRoute],
    *,
    own_devices: frozenset[str],
    peers: Iterable[str] = (),
) -> tuple[str, ...]:
    """Return a sentence for each collision, with the next step.

    A wider route to a router (10.0.0.0/8 in an office) does not collide: dray's routes are more
    specific, so only the range itself is lost to it.

    Args:
        ranges: The cluster's range and that of its services' addresses, CIDR.
        routes: All routes of the host's main table.
        own_devices: dray's interfaces, whose routes do not count.
        peers: Advertised addresses of all nodes.
    """
    networks = [ipaddress.ip_network(text) for text in ranges]
    conflicts = [
        f"the cluster's ranges {network} and {other} overlap"
        for index, network in enumerate(networks)
        for other in networks[index + 1 :]
        if network.version == other.version and network.overlaps(other)
    ]
    for address in peers:
        peer_ip = ipaddress.ip_address(address)
        conflicts += [
            f"node address {address} is within the cluster's range {network}: nodes and "
            "containers need separate ranges; create the cluster with another one (dray "
            "init --range)"
            for network in networks
            if peer_ip in network
        ]
    conflicts += [
        f"the host's own route {route.destination} (interface {route.device}) "
        f"overlaps with the cluster's range {cidr}: remove it, or create the cluster "
        "with another range (dray init --range)"
        for route, cidr in find_overlapping_routes(ranges, routes, own_devices=own_devices)
    ]
    return tuple(dict.fromkeys(conflicts))


def find_overlapping_routes(
    ranges: Iterable[str], routes: Iterable[HostRoute], *, own_devices: frozenset[str]
) -> Iterator[tuple[HostRoute, str]]:
    """Yield each conflicting route with the range it overlaps; see `describe_range_conflicts`."""
    networks = [ipaddress.ip_network(text) for text in ranges]
    for route in routes:
        if route.device in own_devices or not route.device or route.destination == "default":
            continue
        destination = ipaddress.ip_network(route.destination)
        for network in networks:
            if _route_overlaps_range(destination, network, route):
                yield route, str(network)


def describe_static_ip_conflicts(
    addresses: Iterable[str], routes: Iterable[HostRoute]
) -> tuple[str, ...]:
    """Return a sentence for every service's address that lies in a network of the host.

    This host's containers would no longer reach the neighbour with that address. Routes to a router
    do not count: they lose one address, as they lose the cluster's ranges.

    Args:
        addresses: IPv4 addresses from Compose files (`ipv4_address`).
        routes: All routes of the host's main table.
    """
    on_link_routes = [
        (ipaddress.ip_network(route.destination), route)
        for route in routes
        if route.device and route.is_on_link and route.destination != "default"
    ]
    return tuple(
        f"the address {address} of the service is within the host's own route "
        f"{route.destination} (interface {route.device}): use another ipv4_address"
        for address in addresses
        for network, route in on_link_routes
        if ipaddress.ip_address(address) in network
    )


def _route_overlaps_range(destination: _Network, network: _Network, route: HostRoute) -> bool:
    if destination.version != network.version or not destination.overlaps(network):
        return False
    is_inside = destination.prefixlen >= network.prefixlen
    return is_inside or route.is_on_link
