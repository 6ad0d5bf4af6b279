"""Plans the WireGuard interfaces below the VXLAN tunnel, and the routing into them. Pure.

The tunnel's entries do not change. A policy routing rule sends its UDP packets to a table whose
default route is a WireGuard interface, so switching to another key replaces one route. An interface
has only one key, so there are two, for even and odd key numbers.

While plain traffic is not accepted, two independent guards keep it off the wire if an interface or
the rule disappears: an `unreachable` route, and a drop in an nftables table. Peers in a plain zone
are exempt from both. See `mesh` for nodes that have no fixed endpoint.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.addresses import HostPort
from dray.cluster.ports import TUNNEL_PORT, WIREGUARD_PORTS
from dray.errors import PeerMisbehaved
from dray.model import NO_KEY, NetworkEncryption
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.mesh.layout import (
    is_mesh_pair,
    list_allowed_networks,
    list_peer_hosts,
    list_usable_relays,
)
from dray.node.network.core.mesh.routing import (
    MESH_ROUTING_TABLE,
    MESH_RULES,
    plan_mesh_addresses,
    plan_mesh_routes,
    render_mesh_accepts,
    render_mesh_chains,
    render_probe_table,
)
from dray.node.network.core.observed import Link, Route
from dray.node.network.core.routing_rules import (
    ROUTING_TABLE,
    TUNNEL_RULES,
    ObservedRules,
    plan_rules,
)
from dray.node.network.core.table.ruleset import TUNNEL_NAME

WIREGUARD_BYTES: Final = 60  # IPv4 20, UDP 8, WireGuard 32
INTERFACE_PREFIX: Final = "dray-wg"
INTERFACE_NAMES: Final = (f"{INTERFACE_PREFIX}0", f"{INTERFACE_PREFIX}1")
GUARD_TABLE_NAME: Final = "dray_wireguard"
# A node that has lost its sessions calls first; its peers would notice only after 15 s.
KEEPALIVE_INTERVAL_S: Final = 25
# Packets arrive with a source that is routed through another interface. Loose reverse path
# filtering accepts that only on an interface with an address, so each has one that is never used.
_UNUSED_ADDRESS: Final = "169.254.77.77/32"
_LOOSE_RP_FILTER: Final = "2"
_GUARD_ROUTE_METRIC: Final = 9_999


class WireGuardStepKind(enum.Enum):
    """How a step is applied."""

    CREATE_INTERFACE = 1
    SET_KEY = 2
    """Gives the interface its private key and its port."""
    ADD_PEERS = 3
    """`text` is a configuration for `wg addconf`, which keeps the sessions of other peers."""
    REMOVE_PEERS = 4
    """`text` has their public keys."""
    IP_COMMAND = 5
    SYSCTL = 6
    """`text` is "name=value"."""


@dataclass(frozen=True, slots=True)
class WireGuardStep:
    """One change, with the problem that it fixes, and the key number of its interface if any."""

    kind: WireGuardStepKind
    problem: str
    text: str = ""
    key_number: int = NO_KEY


@dataclass(frozen=True, slots=True)
class WireGuardInterface:
    """What `wg` shows of an interface; allowed addresses and endpoints are by public key."""

    public_key: str = ""
    port: int = 0
    peers: Mapping[str, str] = field(default_factory=dict)
    endpoints: Mapping[str, HostPort] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ObservedWireGuard:
    """The host's state.

    Attributes:
        links: All interfaces, by name.
        interfaces: dray's WireGuard interfaces that respond to `wg`, by name.
        rp_filters: Their sysctl `rp_filter`, by name.
        rules: The routing rules.
        routes: Those of `ROUTING_TABLE`.
        mesh_routes: Those of `MESH_ROUTING_TABLE`.
    """

    links: Mapping[str, Link]
    interfaces: Mapping[str, WireGuardInterface] = field(default_factory=dict)
    rp_filters: Mapping[str, str] = field(default_factory=dict)
    rules: ObservedRules = field(default_factory=ObservedRules)
    routes: tuple[Route, ...] = ()
    mesh_routes: tuple[Route, ...] = ()


def parse_wireguard_dump(text: str) -> WireGuardInterface:
    """Parse the output of `wg show NAME dump`.

    Raises:
        PeerMisbehaved: It is incomplete.
    """
    try:
        return _parse_dump(text)
    except ValueError, IndexError:
        # Its first line has the private key.
        raise PeerMisbehaved("`wg show` printed an incomplete dump") from None


def _parse_dump(text: str) -> WireGuardInterface:
    (_, public_key, port, *_), *peers = (line.split("\t") for line in text.splitlines())
    endpoints = {}
    for key, _, endpoint, *_ in peers:
        host, _, peer_port = endpoint.rpartition(":")
        if host and "%" not in host:  # not "(none)", nor link-local
            endpoints[key] = HostPort(host.strip("[]"), int(peer_port))
    allowed = {peer[0]: peer[3] for peer in peers}
    return WireGuardInterface(public_key, int(port), allowed, endpoints)


def get_interface_name(key_number: int) -> str:
    """Return the interface of a key."""
    assert key_number != NO_KEY
    return INTERFACE_NAMES[key_number % 2]


def list_key_numbers(state: NetworkEncryption | None) -> list[int]:
    """Return the keys that a node needs an interface for."""
    return sorted({state.key_number, state.next_key_number} - {NO_KEY}) if state else []


def list_tunnel_ports(key_number: int) -> tuple[int, ...]:
    """Return the UDP ports that must be open between nodes to send with a key and rotate it."""
    return (TUNNEL_PORT,) if key_number == NO_KEY else WIREGUARD_PORTS


def describe_tunnel_ports(key_number: int) -> str:
    """Return `list_tunnel_ports` as words."""
    ports = list_tunnel_ports(key_number)
    return f"UDP port{'s' * (len(ports) > 1)} {' and '.join(map(str, ports))}"


def render_guard_table(config: NetworkConfig | None) -> str:
    """Return the nftables transaction that replaces the guard table, or only deletes it."""
    lines = [f"table ip {GUARD_TABLE_NAME}", f"delete table ip {GUARD_TABLE_NAME}"]
    if config is not None and (state := config.encryption) and list_key_numbers(state):
        wireguard, tunnel = f'"{INTERFACE_PREFIX}*"', f"udp dport {TUNNEL_PORT}"
        plain = {peer.address for peer in config.list_plain_peers(state.accepted_plain_zones)}
        exempt = f"{{ {', '.join(sorted(plain))} }}"
        lines += [
            f"table ip {GUARD_TABLE_NAME} {{",
            "chain received {",
            "type filter hook prerouting priority -310; policy accept;",
            f"iifname {wireguard} ip daddr {config.address} {tunnel} accept",
            *render_mesh_accepts(config, wireguard),
            f"iifname {wireguard} drop",
            f"{tunnel} ip saddr {exempt} accept" if plain else "",
            f"{tunnel} fib daddr type local drop" if state.is_enforced else "",
            "}",
            "chain sent {",
            "type filter hook output priority -5; policy accept;",
            f"{tunnel} ip daddr {exempt} accept" if plain else "",
            f"{tunnel} oifname != {wireguard} drop" if state.is_enforced else "",
            "}",
            # Containers keep their MTU, which is above the tunnel's.
            "chain clamp {",
            "type filter hook forward priority -10; policy accept;",
            f'oifname "{TUNNEL_NAME}" tcp flags & (syn|rst) == syn '
            "tcp option maxseg size set rt mtu",
            "}",
            *render_mesh_chains(config, wireguard),
            "}",
        ]
    return "\n".join((*lines, *render_probe_table(config))) + "\n"


def plan_wireguard(
    config: NetworkConfig, observed: ObservedWireGuard, underlay_mtu: int
) -> list[WireGuardStep]:
    """Return the steps to the desired state, in order; none if the host is in it."""
    numbers = list_key_numbers(config.encryption)
    if config.encryption is None or not numbers:
        return plan_wireguard_removal(observed)
    sending = config.encryption.sending_key_number
    addresses = [_ip(*step) for step in plan_mesh_addresses(config, observed.links)]
    # Deleting an address deletes its routes, so that comes after their own deletion.
    steps = [step for step in addresses if " add " in step.text]
    steps += _plan_rules(config, observed, is_enforced=config.encryption.is_enforced)
    # The key in use first: a failure of the other one must not keep it from being repaired.
    for number in sorted(numbers, key=lambda number: number != sending):
        steps += _plan_interface(config, observed, number, underlay_mtu - WIREGUARD_BYTES)
        if number == sending:
            steps += _plan_plain_routes(config, observed)
            steps += _plan_default_route(observed, sending)
            steps += _plan_mesh_routes(config, observed, get_interface_name(sending))
    if sending == NO_KEY:
        steps = [*_plan_default_route(observed, NO_KEY), *steps]
    steps += [step for step in addresses if step not in steps]
    unused = set(INTERFACE_NAMES) - set(map(get_interface_name, numbers))
    return [*steps, *(_delete_link(name) for name in sorted(unused & observed.links.keys()))]


def plan_wireguard_removal(observed: ObservedWireGuard) -> list[WireGuardStep]:
    """Return the steps that remove dray's rules, routes, addresses and WireGuard interfaces."""
    steps = [_ip(*step) for step in plan_rules((), observed.rules)]
    for table, routes in (
        (ROUTING_TABLE, observed.routes),
        (MESH_ROUTING_TABLE, observed.mesh_routes),
    ):
        if routes:
            steps.append(_ip(f"route flush table {table}", "routes for encryption are left"))
    steps += [_ip(*step) for step in plan_mesh_addresses(None, observed.links)]
    return [*steps, *(_delete_link(name) for name in INTERFACE_NAMES if name in observed.links)]


def _plan_mesh_routes(
    config: NetworkConfig, observed: ObservedWireGuard, device: str
) -> Iterator[WireGuardStep]:
    if config.has_mesh:
        is_new = device not in observed.interfaces  # its routes go when it is created again
        routes = [route for route in observed.mesh_routes if not is_new or route.device != device]
        yield from (_ip(*step) for step in plan_mesh_routes(config, device, routes))
    elif observed.mesh_routes:
        yield _ip(f"route flush table {MESH_ROUTING_TABLE}", "routes to mesh addresses are left")


def _plan_plain_routes(
    config: NetworkConfig, observed: ObservedWireGuard
) -> Iterator[WireGuardStep]:
    """Exempt the peers in a plain zone: a `throw` route continues with the host's own routes."""
    zones = config.encryption.sending_plain_zones if config.encryption else ()
    wanted = {peer.address for peer in config.list_plain_peers(zones)}
    actual = {route.destination for route in observed.routes if route.kind == "throw"}
    for address in sorted(actual - wanted):
        command = f"route delete throw {address} table {ROUTING_TABLE}"
        yield _ip(command, f"traffic to {address} is not encrypted")
    for address in sorted(wanted - actual):
        command = f"route replace throw {address} table {ROUTING_TABLE}"
        yield _ip(command, f"traffic to {address} is encrypted inside a plain zone")


def _ip(command: str, problem: str) -> WireGuardStep:
    return WireGuardStep(WireGuardStepKind.IP_COMMAND, problem, command)


def _delete_link(name: str) -> WireGuardStep:
    return _ip(f"link delete {name}", f"the interface {name} is no longer used")


def _plan_rules(
    config: NetworkConfig, observed: ObservedWireGuard, *, is_enforced: bool
) -> Iterator[WireGuardStep]:
    guard = f"unreachable default table {ROUTING_TABLE} metric {_GUARD_ROUTE_METRIC}"
    has_guard = any(route.kind == "unreachable" for route in observed.routes)
    if is_enforced and not has_guard:
        yield _ip(f"route replace {guard}", "the route that stops plain traffic is missing")
    elif has_guard and not is_enforced:
        yield _ip(f"route delete {guard}", "a route stops plain traffic")
    wanted = (*TUNNEL_RULES, *(MESH_RULES if config.has_mesh else ()))
    yield from (_ip(*step) for step in plan_rules(wanted, observed.rules))


def _plan_default_route(observed: ObservedWireGuard, key_number: int) -> Iterator[WireGuardStep]:
    device = next((route.device for route in observed.routes if route.kind == "unicast"), "")
    if key_number == NO_KEY:
        if device:
            command = f"route delete default dev {device} table {ROUTING_TABLE}"
            yield _ip(command, "the tunnel is still encrypted")
    elif device != (name := get_interface_name(key_number)) or name not in observed.interfaces:
        command = f"route replace default dev {name} table {ROUTING_TABLE}"
        yield _ip(command, f"the tunnel is not routed through {name}")


def _plan_interface(
    config: NetworkConfig, observed: ObservedWireGuard, number: int, mtu: int
) -> Iterator[WireGuardStep]:
    name, kinds = get_interface_name(number), WireGuardStepKind
    link, interface = observed.links.get(name), observed.interfaces.get(name)
    rp_filter = observed.rp_filters.get(name)
    if link is None or interface is None:
        if link is not None:
            yield _ip(f"link delete {name}", f"the interface {name} does not respond to `wg`")
        yield WireGuardStep(kinds.CREATE_INTERFACE, f"the interface {name} is missing", "", number)
        link, interface, rp_filter = Link(name, is_up=False), WireGuardInterface(), None
    own_key, port = dict(config.public_keys)[number], WIREGUARD_PORTS[number % 2]
    if (interface.public_key, interface.port) != (own_key, port):
        yield WireGuardStep(kinds.SET_KEY, f"{name} lacks its key or its port", "", number)
    if _UNUSED_ADDRESS not in link.addresses:
        command = f"address replace {_UNUSED_ADDRESS} dev {name} scope host"
        yield _ip(command, f"{name} has no address")
    if rp_filter != _LOOSE_RP_FILTER:
        setting = f"net.ipv4.conf.{name}.rp_filter={_LOOSE_RP_FILTER}"
        yield WireGuardStep(kinds.SYSCTL, f"reverse path filtering may drop on {name}", setting)
    if not link.is_up or link.mtu != mtu:
        yield _ip(f"link set {name} mtu {mtu} up", f"{name} is down or has the wrong MTU")
    yield from _plan_peers(config, interface, number)


def _plan_peers(
    config: NetworkConfig, interface: WireGuardInterface, number: int
) -> Iterator[WireGuardStep]:
    name, own_key = get_interface_name(number), dict(config.public_keys)[number]
    peers = {
        key: peer
        for peer in config.peers
        if (key := dict(peer.public_keys).get(number, own_key)) != own_key
    }
    if removed := sorted(interface.peers.keys() - peers.keys()):
        problem = f"{name} accepts keys that no node has"
        yield WireGuardStep(WireGuardStepKind.REMOVE_PEERS, problem, " ".join(removed), number)
    sections, has_relays, relays = {}, config.has_relays, list_usable_relays(config)
    for key, peer in peers.items():
        allowed = list_allowed_networks(config, peer)
        host = peer.address
        if is_mesh_pair(config, peer):
            # Probes correct this guess, which saves 5 s if the first handshake arrives.
            is_probed = has_relays and key in interface.endpoints
            host = "" if is_probed else next(iter(list_peer_hosts(config, peer, relays)), "")
        endpoint = HostPort(host, WIREGUARD_PORTS[number % 2])
        has_moved = ":" in host and interface.endpoints.get(key) != endpoint
        if has_moved or set(interface.peers.get(key, "").split(",")) != allowed:
            sections[peer.address] = (
                f"[Peer]\nPublicKey = {key}\nAllowedIPs = {', '.join(sorted(allowed))}\n"
                + (f"Endpoint = {endpoint}\n" if host else "")
                + f"PersistentKeepalive = {KEEPALIVE_INTERVAL_S}\n"
            )
    if sections:
        problem = f"{name} lacks the key of {', '.join(sorted(sections)[:3])}"
        yield WireGuardStep(
            WireGuardStepKind.ADD_PEERS, problem, "".join(sections.values()), number
        )
