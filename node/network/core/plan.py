"""Plans the host changes that the overlay network needs: bridge, tunnel, routes and sysctls.

`plan` compares the desired state with the observed one and returns steps, each with a description
of the problem. The node applies them, and `dray node doctor` prints them. A correctly configured
host needs none. Problems that only an operator can fix are in `blocked`, and then nothing is
changed.

The tunnel between nodes is one VXLAN device without learning. It has three static entries per peer:
a route to the peer's subnet via the subnet's first address, which no container has; a permanent
neighbour entry for that address; and an FDB entry from its MAC address to the node.
"""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Final

from dray.cluster.ports import TUNNEL_PORT
from dray.machine.core.ranges import HostRoute, range_conflicts
from dray.names import DOCKER_NETWORK
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.accept_rules import accept_steps
from dray.node.network.core.observed import (
    DockerNetwork,
    Link,
    ObservedNetwork,
    Route,
    find_links_with_address,
)
from dray.node.network.core.steps import ENCAPSULATION_BYTES, Step, StepKind
from dray.node.network.core.table.isolation import derive_mac_address
from dray.node.network.core.table.ruleset import BRIDGE, TUNNEL, Layout

__all__ = [
    "ENCAPSULATION_BYTES",
    "GUARD_METRIC",
    "SYSCTLS",
    "TUNNEL_ID",
    "Plan",
    "Step",
    "StepKind",
    "docker_network",
    "layout",
    "peer_steps",
    "plan",
    "to_host_routes",
]

TUNNEL_ID: Final = 7_777
MTU_MIN: Final = 1_280  # bytes; below it common programs and protocols fail
_REJECT_ROUTE_METRIC: Final = 9_998  # of the route for addresses that no node has
GUARD_METRIC: Final = 9_999  # of the one that replaces it while there is no bridge

SYSCTLS: Final = {
    "net.ipv4.ip_forward": "1",
    # A container that reaches a neighbour through a VIP must not be told to bypass it.
    f"net.ipv4.conf.{BRIDGE}.send_redirects": "0",
    # Published ports answer on 127.0.0.1 too; the table keeps containers from the loopback.
    f"net.ipv4.conf.{BRIDGE}.route_localnet": "1",
    f"net.ipv4.conf.{TUNNEL}.route_localnet": "1",
}
_NO_PATH_MTUS: Final[Mapping[str, int]] = MappingProxyType({})
_BRIDGE_NETFILTER_SYSCTL: Final = (
    "net.bridge.bridge-nf-call-iptables"  # exists once br_netfilter is loaded
)


@dataclass(frozen=True, slots=True)
class Plan:
    """The repair steps, in order, and what prevents them.

    Attributes:
        steps: Changes that the node applies itself; empty if all is correct.
        blocked: Problems that an operator must fix first; then `steps` is empty.
        waiting: Problems that cannot be fixed right now, for example while Docker is down.
    """

    steps: tuple[Step, ...] = ()
    blocked: tuple[str, ...] = ()
    waiting: tuple[str, ...] = ()


def layout(config: NetworkConfig) -> Layout:
    """Return the addresses that the nftables table is built around."""
    return Layout(config.subnet, config.range_cidr, config.vip_range_cidr, config.closed_ports)


def docker_network(config: NetworkConfig, mtu: int) -> DockerNetwork:
    """Return dray's network as the engine should have it."""
    gateway = layout(config).gateway
    # Dray's own filter decides who reaches a container.
    return DockerNetwork(config.subnet, gateway, BRIDGE, mtu, masquerades=False, is_open=True)


def plan(
    config: NetworkConfig, observed: ObservedNetwork, path_mtus: Mapping[str, int] = _NO_PATH_MTUS
) -> Plan:
    """Return the steps that bring the host's network to the desired state.

    If the Docker network is missing, only its creation is planned: observe and plan again
    afterwards.

    Args:
        config: The desired network.
        observed: The host's current state.
        path_mtus: Path MTUs in bytes, by peer subnet, where they are below the interface MTU.
    """
    blocked = tuple(_find_blockers(config, observed))
    if blocked:
        return Plan(blocked=blocked)
    mtu = _container_mtu(config, observed)
    steps = list(_plan_kernel_modules(observed))
    waiting: tuple[str, ...] = ()
    if BRIDGE not in observed.links or _docker_network_needs_change(config, observed, mtu):
        if observed.is_engine_there:
            # Without forwarding Docker's nftables backend refuses to make a network.
            steps += _plan_sysctls(observed, ("net.ipv4.ip_forward",))
            return Plan((*steps, *_plan_docker_network(config, observed, mtu)))
        waiting = ("the Docker Engine does not respond, and the containers' bridge does not exist",)
    else:
        steps += _plan_bridge(config, observed)
    steps += _plan_tunnel(config, observed, mtu)
    steps += _plan_routes(config, observed, path_mtus, has_bridge=not waiting)
    steps += _plan_sysctls(observed)
    steps += accept_steps(layout(config), observed)
    if not observed.is_table_whole:
        steps.append(Step(StepKind.TABLE, "", "the filter and balancing rules are missing"))
    return Plan(tuple(steps), waiting=waiting)


def to_host_routes(routes: Iterable[Route]) -> list[HostRoute]:
    """Return the unicast routes, as `ranges` takes them."""
    return [
        HostRoute(route.destination, route.device, not route.gateway)
        for route in routes
        if route.kind == "unicast"
    ]


def _find_blockers(config: NetworkConfig, observed: ObservedNetwork) -> Iterator[str]:
    if ipaddress.ip_address(config.address).version != 4:
        yield (
            f"the advertised address {config.address} is IPv6, and tunnels between nodes need "
            "IPv4: start the node with an IPv4 address (--advertise)"
        )
    elif not list(find_links_with_address(config.address, observed.links)):
        yield (
            f"no interface of this host has the advertised address {config.address}: "
            "change it with `dray readdress`, or with the setting `advertise` if etcd is external"
        )
    yield from range_conflicts(
        (config.range_cidr, config.vip_range_cidr),
        to_host_routes(observed.routes),
        own_devices=frozenset({BRIDGE, TUNNEL}),
        peers=(config.address, *(peer.address for peer in config.peers)),
    )
    yield from _find_bridge_conflicts(config, observed)


def _find_bridge_conflicts(config: NetworkConfig, observed: ObservedNetwork) -> Iterator[str]:
    network = observed.docker_network
    if network is not None and network.containers and network.subnet != config.subnet:
        names = ", ".join(network.containers[:3])
        yield (
            f"the Docker network {DOCKER_NETWORK} has the subnet {network.subnet}, but this "
            f"node's is {config.subnet}, and containers are attached to it ({names}): "
            "remove them"
        )
    bridge = observed.links.get(BRIDGE)
    if bridge is not None and bridge.kind != "bridge":
        yield f"another program's {bridge.kind or 'device'} has the name {BRIDGE}: rename it"


def _container_mtu(config: NetworkConfig, observed: ObservedNetwork) -> int:
    underlay = next(find_links_with_address(config.address, observed.links), None)
    return max(MTU_MIN, (underlay.mtu if underlay else 1_500) - ENCAPSULATION_BYTES)


def _plan_kernel_modules(observed: ObservedNetwork) -> Iterator[Step]:
    if _BRIDGE_NETFILTER_SYSCTL not in observed.sysctls:
        yield Step(
            StepKind.MODULE,
            "br_netfilter",
            "the kernel does not filter packets between containers of this node "
            "(module br_netfilter)",
        )


def _docker_network_needs_change(
    config: NetworkConfig, observed: ObservedNetwork, mtu: int
) -> bool:
    network = observed.docker_network
    if not observed.is_engine_there:
        return False
    if network is None:
        return True
    wanted = docker_network(config, mtu)
    # A network in use keeps its MTU: containers would have to be recreated.
    is_same_mtu = network.mtu == mtu or bool(network.containers)
    if observed.opens_networks and not (network.is_open or network.containers or network.is_kept):
        return True
    return not is_same_mtu or (
        network.subnet,
        network.gateway,
        network.bridge,
        network.masquerades,
    ) != (
        wanted.subnet,
        wanted.gateway,
        wanted.bridge,
        wanted.masquerades,
    )


def _plan_docker_network(
    config: NetworkConfig, observed: ObservedNetwork, mtu: int
) -> Iterator[Step]:
    if observed.docker_network is not None and _docker_network_needs_change(config, observed, mtu):
        yield Step(
            StepKind.REMOVE_DOCKER_NETWORK,
            DOCKER_NETWORK,
            f"the Docker network {DOCKER_NETWORK} has wrong options",
        )
    elif observed.docker_network is not None:
        # The engine goes on using its network once there is a bridge of that name again.
        yield Step(StepKind.IP, f"link add {BRIDGE} type bridge", f"the bridge {BRIDGE} is missing")
        return
    yield Step(
        StepKind.DOCKER_NETWORK,
        str(mtu),
        f"the Docker network {DOCKER_NETWORK} is missing",
    )


def _plan_bridge(config: NetworkConfig, observed: ObservedNetwork) -> Iterator[Step]:
    bridge = observed.links[BRIDGE]
    address = layout(config).gateway_interface
    mac_address = derive_mac_address(layout(config).gateway)
    if bridge.hardware != mac_address:
        # Always the same one, so that containers still find a bridge that was made again.
        yield Step(
            StepKind.IP,
            f"link set {BRIDGE} address {mac_address}",
            f"the bridge {BRIDGE} has the wrong hardware address",
        )
    if not bridge.is_up:
        yield Step(StepKind.IP, f"link set {BRIDGE} up", f"the bridge {BRIDGE} is down")
    if address not in bridge.addresses:
        yield Step(
            StepKind.IP,
            f"address replace {address} dev {BRIDGE}",
            f"the bridge {BRIDGE} has lost its address {address}",
        )
    if bridge.details.get("nf_call_iptables") != "1":
        yield Step(
            StepKind.IP,
            f"link set {BRIDGE} type bridge nf_call_iptables 1",
            f"packets between containers on the bridge {BRIDGE} are not filtered",
        )
    for name in observed.strays:
        yield Step(
            StepKind.IP,
            f"link set {name} master {BRIDGE} up",
            f"the container behind {name} is not connected to the bridge {BRIDGE}",
        )
        yield Step(
            StepKind.IP,
            f"link set {name} type bridge_slave hairpin on",  # lost when it left the bridge
            f"the container behind {name} cannot reach itself through its VIP",
        )


def _plan_tunnel(config: NetworkConfig, observed: ObservedNetwork, mtu: int) -> Iterator[Step]:
    tunnel = observed.links.get(TUNNEL)
    is_configured = tunnel is not None and _is_tunnel_configured(tunnel, config)
    if tunnel is not None and not is_configured:
        problem = f"the tunnel {TUNNEL} has wrong options"
        yield Step(StepKind.IP, f"link delete {TUNNEL}", problem)
    if not is_configured:
        yield Step(
            StepKind.IP,
            f"link add {TUNNEL} address {_tunnel_mac(config.subnet)} type vxlan "
            f"id {TUNNEL_ID} dstport {TUNNEL_PORT} local {config.address} nolearning noudpcsum",
            f"the tunnel {TUNNEL} to the other nodes is missing",
        )
    if not is_configured or (tunnel is not None and (tunnel.mtu != mtu or not tunnel.is_up)):
        yield Step(
            StepKind.IP,
            f"link set {TUNNEL} mtu {mtu} up",
            f"the tunnel {TUNNEL} is down or has the wrong MTU",
        )


def _is_tunnel_configured(link: Link, config: NetworkConfig) -> bool:
    wanted = {
        "id": str(TUNNEL_ID),
        "port": str(TUNNEL_PORT),
        "local": config.address,
        "learning": "false",
        "udp_csum": "false",
    }
    return (
        link.kind == "vxlan"
        and link.hardware == _tunnel_mac(config.subnet)
        and all(link.details.get(name) == value for name, value in wanted.items())
        # iproute2 before 6.4 leaves out flags that are off.
        and all(link.details.get(name, "false") == "false" for name in ("external", "gpe"))
    )


@functools.lru_cache(maxsize=4_096)  # called for every peer in every check
def _tunnel_next_hop(subnet: str) -> str:
    """Return the address that stands for a node in its peers' routes: the subnet's first one."""
    return str(ipaddress.ip_network(subnet)[0])


@functools.lru_cache(maxsize=4_096)
def _tunnel_mac(subnet: str) -> str:
    """Return the hardware address of a node's end of the tunnel."""
    return derive_mac_address(_tunnel_next_hop(subnet))


def _plan_routes(
    config: NetworkConfig,
    observed: ObservedNetwork,
    path_mtus: Mapping[str, int],
    *,
    has_bridge: bool,
) -> Iterator[Step]:
    gateway = layout(config).gateway
    routes = {(route.destination, route.metric): route for route in observed.routes}
    guard = Route(config.range_cidr, kind="unreachable", metric=GUARD_METRIC)
    if routes.get((guard.destination, guard.metric)) is None:
        yield Step(
            StepKind.IP,
            f"route replace unreachable {config.range_cidr} metric {GUARD_METRIC}",
            f"packets to unused addresses of {config.range_cidr} would go to the default gateway",
        )
    if not has_bridge:
        return
    for destination, metric, problem in (
        (config.vip_range_cidr, 0, "the route to the services' addresses (VIPs) is missing"),
        # On the bridge the filter refuses them at once, with a reset for TCP.
        (
            config.range_cidr,
            _REJECT_ROUTE_METRIC,
            "packets to addresses without a node are not rejected",
        ),
    ):
        route = Route(destination, BRIDGE, source=gateway, metric=metric)
        if routes.get((destination, metric)) != route:
            yield Step(
                StepKind.IP,
                f"route replace {destination} dev {BRIDGE} src {gateway} metric {metric}",
                problem,
            )
    yield from _plan_peers(config, observed, path_mtus)


@dataclass(frozen=True, slots=True)
class _TunnelEntries:
    """The tunnel's entries.

    Attributes:
        routes: By subnet.
        neighbours: Hardware addresses by IPv4 address.
        ends: Nodes' addresses by hardware address.
    """

    routes: Mapping[str, Route]
    neighbours: Mapping[str, str]
    ends: Mapping[str, str]


def peer_steps(
    before: NetworkConfig, config: NetworkConfig, path_mtus: Mapping[str, int] = _NO_PATH_MTUS
) -> tuple[Step, ...] | None:
    """Return the steps between two configurations, or None if a full `plan` is needed.

    If only peers were added, removed or moved, just the entries of their subnets change. See `plan`
    for `path_mtus`.
    """
    if replace(before, peers=()) != replace(config, peers=()):
        return None
    subnets = {peer.subnet for peer in {*before.peers} ^ {*config.peers}}
    old, new = (_filter_peers(subnets, version) for version in (before, config))
    return tuple(
        _diff_tunnel_entries(
            _desired_tunnel_entries(old, path_mtus), _desired_tunnel_entries(new, path_mtus)
        )
    )


def _filter_peers(subnets: Collection[str], config: NetworkConfig) -> NetworkConfig:
    """Return a configuration with only the peers in these subnets."""
    return replace(config, peers=tuple(peer for peer in config.peers if peer.subnet in subnets))


def _plan_peers(
    config: NetworkConfig, observed: ObservedNetwork, path_mtus: Mapping[str, int]
) -> Iterator[Step]:
    tunnel = observed.links.get(TUNNEL)
    if tunnel is None or not _is_tunnel_configured(tunnel, config):
        actual = _TunnelEntries({}, {}, {})  # the kernel drops them with the device
    elif not tunnel.is_up:
        actual = _TunnelEntries({}, {}, observed.ends)
    else:
        routes = {route.destination: route for route in observed.routes if route.device == TUNNEL}
        actual = _TunnelEntries(routes, observed.neighbours, observed.ends)
    yield from _diff_tunnel_entries(actual, _desired_tunnel_entries(config, path_mtus))


def _desired_tunnel_entries(config: NetworkConfig, path_mtus: Mapping[str, int]) -> _TunnelEntries:
    source = layout(config).gateway
    routes: dict[str, Route] = {}
    neighbours: dict[str, str] = {}
    ends: dict[str, str] = {}
    for peer in config.peers:
        if peer.subnet and peer.node_id != config.node_id:
            router = _tunnel_next_hop(peer.subnet)
            mtu = path_mtus.get(peer.subnet, 0)
            routes[peer.subnet] = Route(peer.subnet, TUNNEL, gateway=router, source=source, mtu=mtu)
            neighbours[router] = _tunnel_mac(peer.subnet)
            ends[neighbours[router]] = peer.address
    return _TunnelEntries(routes, neighbours, ends)


def _diff_tunnel_entries(actual: _TunnelEntries, wanted: _TunnelEntries) -> Iterator[Step]:
    for destination in sorted(actual.routes.keys() - wanted.routes.keys()):
        yield Step(
            StepKind.IP,
            f"route delete {destination} dev {TUNNEL}",
            f"the route to {destination} leads to a node that was removed",
        )
    for router in sorted(actual.neighbours.keys() - wanted.neighbours.keys()):
        yield Step(
            StepKind.IP,
            f"neighbour delete {router} dev {TUNNEL}",
            f"the neighbour {router} in the tunnel is a node that was removed",
        )
    for mac_address in sorted(actual.ends.keys() - wanted.ends.keys()):
        yield Step(
            StepKind.BRIDGE,
            f"fdb delete {mac_address} dev {TUNNEL} dst {actual.ends[mac_address]} self",
            f"the tunnel leads to {actual.ends[mac_address]}, a node that was removed",
        )
    for router, mac_address in wanted.neighbours.items():
        if actual.neighbours.get(router) != mac_address:
            yield Step(
                StepKind.IP,
                f"neighbour replace {router} lladdr {mac_address} dev {TUNNEL} nud permanent",
                f"the neighbour {router} in the tunnel is missing",
            )
    for destination, route in wanted.routes.items():
        if actual.routes.get(destination) != route:
            yield Step(
                StepKind.IP,
                f"route replace {destination} via {route.gateway} dev {TUNNEL} onlink "
                f"src {route.source}" + (f" mtu lock {route.mtu}" if route.mtu else ""),
                f"the route to the containers of {destination} is missing"
                if destination not in actual.routes
                else f"the route to the containers of {destination} is wrong",
            )
    for mac_address, address in wanted.ends.items():
        if actual.ends.get(mac_address) != address:
            yield Step(
                StepKind.BRIDGE,
                f"fdb replace {mac_address} dev {TUNNEL} dst {address} self permanent",
                f"the tunnel does not lead to the node {address}",
            )


def _plan_sysctls(
    observed: ObservedNetwork, names: Iterable[str] = tuple(SYSCTLS)
) -> Iterator[Step]:
    for name in names:
        value = SYSCTLS[name]
        if f".{BRIDGE}." in name and BRIDGE not in observed.links:
            continue
        if observed.sysctls.get(name) != value:
            yield Step(
                StepKind.SYSCTL,
                f"{name}={value}",
                f"the kernel setting {name} is {observed.sysctls.get(name, 'missing')}, "
                f"not {value}",
            )
