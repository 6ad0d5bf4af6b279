"""Plans the addresses, routes and nftables rules that mesh addresses need. Pure.

Policy routing sends everything from or to a mesh address through WireGuard, so gossip and write
leases work unchanged. The node's stream to the leader has another source, and stays outside.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from dray.cluster.mesh import MESH_RANGE, is_mesh_address
from dray.cluster.ports import PATH_PROBE_PORTS, WIREGUARD_PORTS
from dray.model import NO_KEY
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.mesh.layout import (
    MESH_MTU,
    RELAYED_RANGE,
    derive_relay_prefix,
    derive_relayed_address,
    is_relayed_address,
    list_usable_relays,
)
from dray.node.network.core.mesh.probes import PROBE_MAGIC
from dray.node.network.core.observed import Link, Route
from dray.node.network.core.steps import ENCAPSULATION_BYTES

MESH_ROUTING_TABLE: Final = 7_778
PROBE_TABLE_NAME: Final = "dray_probes"
# By usual priority (`routing_rules.py`). systemd-networkd deletes rules of other protocols.
MESH_RULES: Final = {
    78: f"iif lo from {MESH_RANGE} lookup {MESH_ROUTING_TABLE} protocol kernel",
    79: f"to {MESH_RANGE} lookup {MESH_ROUTING_TABLE} protocol kernel",
    80: f"to {RELAYED_RANGE} lookup {MESH_ROUTING_TABLE} protocol kernel",
}
_GUARD_ROUTE: Final = Route("default", kind="unreachable", metric=9_999)
_PORTS: Final = f"{{ {', '.join(map(str, WIREGUARD_PORTS))} }}"


def plan_mesh_addresses(
    config: NetworkConfig | None, links: Mapping[str, Link]
) -> Iterator[tuple[str, str]]:
    """Yield (`ip` command, problem) for the loopback interface; None removes all addresses."""
    wanted = set()
    if config is not None:
        wanted = {config.address} if is_mesh_address(config.address) else set()
        wanted |= {
            derive_relayed_address(config.range_cidr, relay.subnet, config.subnet)
            for relay in list_usable_relays(config)
        }
    hosts = {cidr.removesuffix("/32") for cidr in links.get("lo", Link("lo")).addresses}
    actual = {host for host in hosts if is_mesh_address(host) or is_relayed_address(host)}
    for host in sorted(actual - wanted):
        yield f"address delete {host}/32 dev lo", f"the address {host} is no longer used"
    for host in sorted(wanted - actual):
        yield f"address add {host}/32 dev lo scope host", f"the address {host} is missing"


def plan_mesh_routes(
    config: NetworkConfig, device: str, routes: Collection[Route]
) -> Iterator[tuple[str, str]]:
    """Yield (`ip` command, problem) for `MESH_ROUTING_TABLE`; `device` is the sending interface."""
    default = Route("default", device, source=config.address, mtu=MESH_MTU + ENCAPSULATION_BYTES)
    wanted = [default] + [
        Route(
            derive_relay_prefix(config, relay),
            device,
            source=derive_relayed_address(config.range_cidr, relay.subnet, config.subnet),
        )
        for relay in list_usable_relays(config)
    ]
    if config.is_relay:  # it forwards packets that are larger than the default route allows
        wanted.append(Route(str(RELAYED_RANGE), device))
    # Replies from the mesh address to containers take the host's own routes.
    wanted += [Route(cidr, kind="throw") for cidr in (config.range_cidr, config.vip_range_cidr)]
    table = f"table {MESH_ROUTING_TABLE}"
    if _GUARD_ROUTE not in routes:
        command = f"route replace unreachable default metric {_GUARD_ROUTE.metric} {table}"
        yield command, "the route that keeps mesh addresses off the wire is missing"
    for route in wanted:
        if route not in routes:
            source = f" src {route.source}" if route.source else ""
            mtu = f" mtu {route.mtu}" if route.mtu else ""
            way = (
                f"{route.destination} dev {device}"
                if route.device
                else f"throw {route.destination}"
            )
            command = f"route replace {way}{source}{mtu} {table}"
            yield command, f"the route to {route.destination} for nodes behind NAT is missing"
    for unused in {route.destination for route in routes} - {route.destination for route in wanted}:
        yield f"route delete {unused} {table}", f"the route to {unused} leads to no relay"


def render_mesh_accepts(config: NetworkConfig, interfaces: str) -> list[str]:
    """Return the rules that accept decrypted packets beside those of the tunnel."""
    if not config.has_mesh:
        return []
    source = "" if is_mesh_address(config.address) else f"ip saddr {MESH_RANGE} "
    return [
        f"iifname {interfaces} {source}ip daddr {config.address} accept",
        f"iifname {interfaces} ip saddr {RELAYED_RANGE} ip daddr {RELAYED_RANGE} "
        f"udp dport {_PORTS} accept",
        # Only WireGuard proves who sent a packet.
        f'iifname != {interfaces} iifname != "lo" '
        f"ip saddr {{ {MESH_RANGE}, {RELAYED_RANGE} }} drop",
    ]


def render_mesh_chains(config: NetworkConfig, interfaces: str) -> list[str]:
    """Return the chain that lets containers reach a mesh address, as they reach other nodes."""
    if not config.has_mesh:
        return []
    return [
        "chain source {",
        "type nat hook postrouting priority 90; policy accept;",
        f"oifname {interfaces} ip saddr {config.subnet} snat to {config.address}",
        "}",
    ]


def render_probe_table(config: NetworkConfig | None) -> list[str]:
    """Return the commands that replace the table for `probes.py`, or only delete it.

    Ports are rewritten outside connection tracking and other firewalls, which see WireGuard's.
    """
    lines = [f"table inet {PROBE_TABLE_NAME}", f"delete table inet {PROBE_TABLE_NAME}"]
    if config is None or not config.has_relays or config.sending_key_number == NO_KEY:
        return lines
    is_probe = f"@th,64,32 0x{PROBE_MAGIC.hex()}"
    ports = list(zip(WIREGUARD_PORTS, PATH_PROBE_PORTS, strict=True))
    return [
        *lines,
        f"table inet {PROBE_TABLE_NAME} {{",
        "set paused { type ipv4_addr . inet_service; flags timeout; timeout 1s; }",
        "chain received {",
        "type filter hook input priority 300; policy accept;",
        *(f"udp dport {wire} {is_probe} udp dport set {own} accept" for wire, own in ports),
        "ip saddr . udp dport @paused drop",
        "}",
        "chain sent {",
        "type filter hook output priority -310; policy accept;",
        *(f"udp sport {own} {is_probe} udp sport set {wire}" for wire, own in ports),
        "}",
        "}",
    ]


def render_relay_pause(hosts: Collection[str], key_number: int) -> str:
    """Return the command that drops WireGuard's packets from relayed addresses for a second."""
    elements = ", ".join(f"{host} . {WIREGUARD_PORTS[key_number % 2]}" for host in hosts)
    return f"add element inet {PROBE_TABLE_NAME} paused {{ {elements} }}\n"
