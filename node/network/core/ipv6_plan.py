"""Decides which tasks get IPv6, and plans the addresses, routes and sysctls that they need.

The tunnel's IPv6 routes and neighbours copy its IPv4 ones, including their MTUs. A container has
a /128 and sends everything through the node, so it needs no neighbour discovery on the bridge.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dray.cluster.ipv6 import map_to_ipv6
from dray.model import ProjectParts, TaskTemplate
from dray.node.network.core.observed import Route
from dray.node.network.core.plan import UNREACHABLE_ROUTE_METRIC
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME

IPV6_MTU_MIN: Final = 1_280  # bytes; the kernel removes IPv6 from an interface with less
ROUTER_ADDRESS: Final = "fe80::1"  # of the bridge
_NEXT_HOP_RANGE: Final = "fe80::/96"


@dataclass(frozen=True, slots=True)
class TunnelEntries:
    """The tunnel's routes and its neighbours' hardware addresses, of one address family."""

    routes: tuple[Route, ...]
    neighbours: Mapping[str, str]


def wants_ipv6(template: TaskTemplate, parts: ProjectParts) -> bool:
    """Return whether a task is on a network with `enable_ipv6`, and does not disable it."""
    sysctls = dict(template.container.security.sysctls)
    if any(sysctls.get(f"net.ipv6.conf.{name}.disable_ipv6") == "1" for name in ("all", "eth0")):
        return False
    enabled = {network.key for network in parts.networks if network.enable_ipv6}
    return any(attachment.network in enabled for attachment in template.networks)


def list_container_commands(interface: str, address6: str) -> list[str]:
    """Return the lines for `ip -6 -batch` in a container's network namespace."""
    return [
        f"address replace {address6}/128 dev {interface} nodad",
        f"route replace default via {ROUTER_ADDRESS} dev {interface}",
    ]


def list_bridge_commands(range6: str, gateway_cidr: str) -> list[str]:
    """Return the lines for `ip -6 -batch` that make the bridge the containers' router."""
    return [
        f"link set {BRIDGE_NAME} type bridge nf_call_ip6tables 1",
        f"address replace {ROUTER_ADDRESS}/64 dev {BRIDGE_NAME} nodad",
        f"address replace {map_to_ipv6(range6, gateway_cidr)} dev {BRIDGE_NAME} nodad",
        f"route replace unreachable {range6} metric {UNREACHABLE_ROUTE_METRIC}",
    ]


def plan_tunnel_entries(range6: str, ipv4: TunnelEntries, ipv6: TunnelEntries) -> list[str]:
    """Return the lines for `ip -6 -batch` that make the IPv6 entries match the IPv4 ones."""
    neighbours = {map_to_ipv6(_NEXT_HOP_RANGE, hop): mac for hop, mac in ipv4.neighbours.items()}
    routes = {
        map_to_ipv6(range6, route.destination): (
            map_to_ipv6(_NEXT_HOP_RANGE, route.gateway),
            route.mtu and max(route.mtu, IPV6_MTU_MIN),
        )
        for route in ipv4.routes
        if route.gateway and "/" in route.destination
    }
    present = {r.destination: (r.gateway, r.mtu) for r in ipv6.routes if r.gateway}
    device = f"dev {TUNNEL_NAME}"
    return [
        *(f"route delete {subnet} {device}" for subnet in sorted(present.keys() - routes.keys())),
        *(
            f"neighbour delete {hop} {device}"
            for hop in sorted(ipv6.neighbours.keys() - neighbours.keys())
        ),
        *(
            f"neighbour replace {hop} lladdr {mac} {device} nud permanent"
            for hop, mac in neighbours.items()
            if ipv6.neighbours.get(hop) != mac
        ),
        *(
            f"route replace {subnet} via {hop} {device}" + (f" mtu lock {mtu}" if mtu else "")
            for subnet, (hop, mtu) in routes.items()
            if present.get(subnet) != (hop, mtu)
        ),
    ]


def list_router_advertisement_users(settings: Iterable[tuple[str, str, str]]) -> list[str]:
    """Return the interfaces that need `accept_ra=2` before the host forwards IPv6.

    With 1, the kernel deletes their default routes at that moment, and ignores later
    advertisements.

    Args:
        settings: Each interface's name, `accept_ra` and `forwarding`; "default" is one of them.
    """
    return [
        name
        for name, accept_ra, forwarding in settings
        if (accept_ra, forwarding) == ("1", "0") and name not in ("all", "lo")
    ]
