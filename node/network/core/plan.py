"""Plans the host changes that the overlay network needs: bridge, tunnel, routes and sysctls.

`plan_network_repairs` compares the desired state with the observed one and returns steps, each with
a description of the problem. The node applies them, and `dray node doctor` prints them. A correctly
configured host needs none. Problems that only an operator can fix are in `blocking_problems`, and
then nothing is changed.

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

from dray.cluster.mesh import is_mesh_address
from dray.cluster.ports import TUNNEL_PORT
from dray.machine.core.ranges import HostRoute, describe_range_conflicts
from dray.names import DOCKER_NETWORK
from dray.node.interfaces import NetworkConfig
from dray.node.network.core.accept_rules import (
    plan_accept_rules,
    plan_mesh_accept_rules,
    plan_wireguard_accept_rule,
)
from dray.node.network.core.forward_rules import plan_forward_rules
from dray.node.network.core.mesh.layout import MESH_MTU, is_mesh_pair
from dray.node.network.core.observed import (
    DockerNetwork,
    Link,
    ObservedNetwork,
    Route,
    find_links_with_address,
    read_underlay_mtu,
)
from dray.node.network.core.steps import ENCAPSULATION_BYTES, RepairStep, RepairStepKind
from dray.node.network.core.table.isolation import derive_mac_address
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME, AddressLayout
from dray.node.network.core.wireguard import WIREGUARD_BYTES, list_key_numbers

VXLAN_VNI: Final = 7_777
MTU_MIN: Final = 1_280  # bytes; below it common programs and protocols fail
_REJECT_ROUTE_METRIC: Final = 9_998  # of the route for addresses that no node has
UNREACHABLE_ROUTE_METRIC: Final = 9_999  # of the one that replaces it while there is no bridge

REQUIRED_SYSCTLS: Final = {
    "net.ipv4.ip_forward": "1",
    # A container that reaches a neighbour through a VIP must not be told to bypass it.
    f"net.ipv4.conf.{BRIDGE_NAME}.send_redirects": "0",
    # Published ports answer on 127.0.0.1 too; the table keeps containers from the loopback.
    f"net.ipv4.conf.{BRIDGE_NAME}.route_localnet": "1",
    f"net.ipv4.conf.{TUNNEL_NAME}.route_localnet": "1",
}
_NO_PATH_MTUS: Final[Mapping[str, int]] = MappingProxyType({})
# Exists once br_netfilter is loaded.
_BRIDGE_NETFILTER_SYSCTL: Final = "net.bridge.bridge-nf-call-iptables"


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """The repair steps, in order, and what prevents them.

    Attributes:
        steps: Changes that the node applies itself; empty if all is correct.
        blocking_problems: Problems that an operator must fix first; then `steps` is empty.
        transient_problems: Problems that cannot be fixed right now, for example while Docker is
            down.
    """

    steps: tuple[RepairStep, ...] = ()
    blocking_problems: tuple[str, ...] = ()
    transient_problems: tuple[str, ...] = ()


def build_address_layout(config: NetworkConfig) -> AddressLayout:
    """Return the addresses that the nftables table is built around."""
    return AddressLayout(
        config.subnet, config.range_cidr, config.vip_range_cidr, config.closed_ports
    )


def desired_docker_network(config: NetworkConfig, mtu: int) -> DockerNetwork:
    """Return dray's network as the engine should have it."""
    gateway = build_address_layout(config).gateway
    # Dray's own filter decides who reaches a container.
    return DockerNetwork(
        config.subnet, gateway, BRIDGE_NAME, mtu, masquerades=False, is_nat_unprotected=True
    )


def plan_network_repairs(
    config: NetworkConfig, observed: ObservedNetwork, path_mtus: Mapping[str, int] = _NO_PATH_MTUS
) -> RepairPlan:
    """Return the steps that bring the host's network to the desired state.

    If the Docker network is missing, only its creation is planned: observe and plan again
    afterwards.

    Args:
        path_mtus: Path MTUs in bytes, by peer subnet, where they are below the interface MTU.
    """
    blocked = tuple(_find_blockers(config, observed))
    if blocked:
        return RepairPlan(blocking_problems=blocked)
    mtu = _container_mtu(config, observed)
    steps = list(_plan_kernel_modules(observed))
    waiting: tuple[str, ...] = ()
    if BRIDGE_NAME not in observed.links or _docker_network_needs_change(config, observed, mtu):
        if observed.is_engine_reachable:
            # Without forwarding Docker's nftables backend refuses to make a network.
            steps += _plan_sysctls(observed, ("net.ipv4.ip_forward",))
            return RepairPlan((*steps, *_plan_docker_network(config, observed, mtu)))
        waiting = ("the Docker Engine does not respond, and the containers' bridge does not exist",)
    else:
        steps += _plan_bridge(config, observed)
    steps += _plan_tunnel(config, observed, mtu - count_wireguard_bytes(config))
    steps += _plan_routes(config, observed, path_mtus, has_bridge=not waiting)
    steps += _plan_sysctls(observed)
    steps += plan_forward_rules(
        observed.forward_rules, observed.user_rules, has_mesh=config.has_mesh
    )
    steps += plan_accept_rules(build_address_layout(config), observed)
    if list_key_numbers(config.encryption):
        steps += plan_wireguard_accept_rule(observed)
    if config.has_mesh:
        steps += plan_mesh_accept_rules(observed)
    if not observed.is_nft_table_intact:
        steps.append(
            RepairStep(
                RepairStepKind.REBUILD_NFT_TABLE, "", "the filter and balancing rules are missing"
            )
        )
    return RepairPlan(tuple(steps), transient_problems=waiting)


def to_host_routes(routes: Iterable[Route]) -> list[HostRoute]:
    """Return the unicast routes, as `ranges` takes them."""
    return [
        HostRoute(route.destination, route.device, not route.gateway)
        for route in routes
        if route.kind == "unicast"
    ]


def _find_blockers(config: NetworkConfig, observed: ObservedNetwork) -> Iterator[str]:
    if is_mesh_address(config.address) and not list_key_numbers(config.encryption):
        yield (
            "a node behind NAT or with an IPv6 address needs an encrypted cluster: run "
            "`dray cluster network encrypt`, or give it an IPv4 address with `dray readdress`"
        )
    elif not list(find_links_with_address(config.address, observed.links)):
        yield (
            f"no interface of this host has the advertised address {config.address}: "
            "change it with `dray readdress`, or with the setting `advertise` if etcd is external"
        )
    yield from describe_range_conflicts(
        (config.range_cidr, config.vip_range_cidr),
        to_host_routes(observed.routes),
        own_devices=frozenset({BRIDGE_NAME, TUNNEL_NAME}),
        peers=(config.address, *(peer.address for peer in config.peers)),
    )
    yield from _find_bridge_conflicts(config, observed)


def _find_bridge_conflicts(config: NetworkConfig, observed: ObservedNetwork) -> Iterator[str]:
    network = observed.docker_network
    if network is not None and network.running_containers and network.subnet != config.subnet:
        names = ", ".join(network.running_containers[:3])
        yield (
            f"the Docker network {DOCKER_NETWORK} has the subnet {network.subnet}, but this "
            f"node's is {config.subnet}, and containers are attached to it ({names}): "
            "remove them"
        )
    bridge = observed.links.get(BRIDGE_NAME)
    if bridge is not None and bridge.kind != "bridge":
        yield f"another program's {bridge.kind or 'device'} has the name {BRIDGE_NAME}: rename it"


def _container_mtu(config: NetworkConfig, observed: ObservedNetwork) -> int:
    return max(MTU_MIN, read_underlay_mtu(config.address, observed.links) - ENCAPSULATION_BYTES)


def count_wireguard_bytes(config: NetworkConfig) -> int:
    """Return how much the tunnel's MTU is below the containers', which cannot change."""
    return WIREGUARD_BYTES if list_key_numbers(config.encryption) else 0


def _plan_kernel_modules(observed: ObservedNetwork) -> Iterator[RepairStep]:
    if _BRIDGE_NETFILTER_SYSCTL not in observed.sysctls:
        yield RepairStep(
            RepairStepKind.LOAD_KERNEL_MODULE,
            "br_netfilter",
            "the kernel does not filter packets between containers of this node "
            "(module br_netfilter)",
        )


def _docker_network_needs_change(
    config: NetworkConfig, observed: ObservedNetwork, mtu: int
) -> bool:
    network = observed.docker_network
    if not observed.is_engine_reachable:
        return False
    if network is None:
        return True
    wanted = desired_docker_network(config, mtu)
    # A network in use keeps its MTU: containers would have to be recreated.
    is_same_mtu = network.mtu == mtu or bool(network.running_containers)
    if observed.supports_nat_unprotected and not (
        network.is_nat_unprotected or network.running_containers or network.has_stopped_containers
    ):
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
) -> Iterator[RepairStep]:
    if observed.docker_network is not None and _docker_network_needs_change(config, observed, mtu):
        yield RepairStep(
            RepairStepKind.REMOVE_DOCKER_NETWORK,
            DOCKER_NETWORK,
            f"the Docker network {DOCKER_NETWORK} has wrong options",
        )
    elif observed.docker_network is not None:
        # The engine goes on using its network once there is a bridge of that name again.
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"link add {BRIDGE_NAME} type bridge",
            f"the bridge {BRIDGE_NAME} is missing",
        )
        return
    yield RepairStep(
        RepairStepKind.CREATE_DOCKER_NETWORK,
        str(mtu),
        f"the Docker network {DOCKER_NETWORK} is missing",
    )


def _plan_bridge(config: NetworkConfig, observed: ObservedNetwork) -> Iterator[RepairStep]:
    bridge = observed.links[BRIDGE_NAME]
    address = build_address_layout(config).gateway_cidr
    mac_address = derive_mac_address(build_address_layout(config).gateway)
    if bridge.mac_address != mac_address:
        # Always the same one, so that containers still find a bridge that was made again.
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"link set {BRIDGE_NAME} address {mac_address}",
            f"the bridge {BRIDGE_NAME} has the wrong hardware address",
        )
    if not bridge.is_up:
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"link set {BRIDGE_NAME} up",
            f"the bridge {BRIDGE_NAME} is down",
        )
    if address not in bridge.addresses:
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"address replace {address} dev {BRIDGE_NAME}",
            f"the bridge {BRIDGE_NAME} has lost its address {address}",
        )
    if bridge.link_options.get("nf_call_iptables") != "1":
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"link set {BRIDGE_NAME} type bridge nf_call_iptables 1",
            f"packets between containers on the bridge {BRIDGE_NAME} are not filtered",
        )
    for name in observed.detached_veths:
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"link set {name} master {BRIDGE_NAME} up",
            f"the container behind {name} is not connected to the bridge {BRIDGE_NAME}",
        )
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"link set {name} type bridge_slave hairpin on",  # lost when it left the bridge
            f"the container behind {name} cannot reach itself through its VIP",
        )


def _plan_tunnel(
    config: NetworkConfig, observed: ObservedNetwork, mtu: int
) -> Iterator[RepairStep]:
    tunnel = observed.links.get(TUNNEL_NAME)
    is_configured = tunnel is not None and _is_tunnel_configured(tunnel, config)
    if tunnel is not None and not is_configured:
        problem = f"the tunnel {TUNNEL_NAME} has wrong options"
        yield RepairStep(RepairStepKind.IP_COMMAND, f"link delete {TUNNEL_NAME}", problem)
    if not is_configured:
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"link add {TUNNEL_NAME} address {derive_tunnel_mac(config.subnet)} type vxlan "
            f"id {VXLAN_VNI} dstport {TUNNEL_PORT} local {config.address} nolearning noudpcsum",
            f"the tunnel {TUNNEL_NAME} to the other nodes is missing",
        )
    if not is_configured or (tunnel is not None and (tunnel.mtu != mtu or not tunnel.is_up)):
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"link set {TUNNEL_NAME} mtu {mtu} up",
            f"the tunnel {TUNNEL_NAME} is down or has the wrong MTU",
        )


def _is_tunnel_configured(link: Link, config: NetworkConfig) -> bool:
    wanted = {
        "id": str(VXLAN_VNI),
        "port": str(TUNNEL_PORT),
        "local": config.address,
        "learning": "false",
        "udp_csum": "false",
    }
    return (
        link.kind == "vxlan"
        and link.mac_address == derive_tunnel_mac(config.subnet)
        and all(link.link_options.get(name) == value for name, value in wanted.items())
        # iproute2 before 6.4 leaves out flags that are off.
        and all(link.link_options.get(name, "false") == "false" for name in ("external", "gpe"))
    )


@functools.lru_cache(maxsize=4_096)  # called for every peer in every check
def _tunnel_next_hop(subnet: str) -> str:
    """Return the address that stands for a node in its peers' routes: the subnet's first one."""
    return str(ipaddress.ip_network(subnet)[0])


@functools.lru_cache(maxsize=4_096)
def derive_tunnel_mac(subnet: str) -> str:
    """Return the hardware address of a node's end of the tunnel."""
    return derive_mac_address(_tunnel_next_hop(subnet))


def _plan_routes(
    config: NetworkConfig,
    observed: ObservedNetwork,
    path_mtus: Mapping[str, int],
    *,
    has_bridge: bool,
) -> Iterator[RepairStep]:
    gateway = build_address_layout(config).gateway
    routes = {(route.destination, route.metric): route for route in observed.routes}
    guard = Route(config.range_cidr, kind="unreachable", metric=UNREACHABLE_ROUTE_METRIC)
    if routes.get((guard.destination, guard.metric)) is None:
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"route replace unreachable {config.range_cidr} metric {UNREACHABLE_ROUTE_METRIC}",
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
        route = Route(destination, BRIDGE_NAME, source=gateway, metric=metric)
        if routes.get((destination, metric)) != route:
            yield RepairStep(
                RepairStepKind.IP_COMMAND,
                f"route replace {destination} dev {BRIDGE_NAME} src {gateway} metric {metric}",
                problem,
            )
    yield from _plan_peers(config, observed, path_mtus)


@dataclass(frozen=True, slots=True)
class _TunnelEntries:
    """The tunnel's entries.

    Attributes:
        routes: By subnet.
        neighbours: Hardware addresses by IPv4 address.
        fdb: Nodes' addresses by hardware address.
    """

    routes: Mapping[str, Route]
    neighbours: Mapping[str, str]
    fdb: Mapping[str, str]


def plan_peer_changes(
    before: NetworkConfig, config: NetworkConfig, path_mtus: Mapping[str, int] = _NO_PATH_MTUS
) -> tuple[RepairStep, ...] | None:
    """Return the steps between two configurations; None if `plan_network_repairs` is needed.

    If only peers were added, removed or moved, just the entries of their subnets change. See
    `plan_network_repairs` for `path_mtus`.
    """
    if replace(before, peers=()) != replace(config, peers=()) or before.has_mesh != config.has_mesh:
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
) -> Iterator[RepairStep]:
    tunnel = observed.links.get(TUNNEL_NAME)
    if tunnel is None or not _is_tunnel_configured(tunnel, config):
        actual = _TunnelEntries({}, {}, {})  # the kernel drops them with the device
    elif not tunnel.is_up:
        actual = _TunnelEntries({}, {}, observed.tunnel_fdb)
    else:
        routes = {
            route.destination: route for route in observed.routes if route.device == TUNNEL_NAME
        }
        actual = _TunnelEntries(routes, observed.tunnel_neighbours, observed.tunnel_fdb)
    yield from _diff_tunnel_entries(actual, _desired_tunnel_entries(config, path_mtus))


def _desired_tunnel_entries(config: NetworkConfig, path_mtus: Mapping[str, int]) -> _TunnelEntries:
    source = build_address_layout(config).gateway
    routes: dict[str, Route] = {}
    neighbours: dict[str, str] = {}
    ends: dict[str, str] = {}
    for peer in config.peers:
        if peer.subnet and peer.node_id != config.node_id:
            router = _tunnel_next_hop(peer.subnet)
            mtu = path_mtus.get(peer.subnet, MESH_MTU if is_mesh_pair(config, peer) else 0)
            routes[peer.subnet] = Route(
                peer.subnet, TUNNEL_NAME, gateway=router, source=source, mtu=mtu
            )
            neighbours[router] = derive_tunnel_mac(peer.subnet)
            ends[neighbours[router]] = peer.address
    return _TunnelEntries(routes, neighbours, ends)


def _diff_tunnel_entries(actual: _TunnelEntries, wanted: _TunnelEntries) -> Iterator[RepairStep]:
    for destination in sorted(actual.routes.keys() - wanted.routes.keys()):
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"route delete {destination} dev {TUNNEL_NAME}",
            f"the route to {destination} leads to a node that was removed",
        )
    for router in sorted(actual.neighbours.keys() - wanted.neighbours.keys()):
        yield RepairStep(
            RepairStepKind.IP_COMMAND,
            f"neighbour delete {router} dev {TUNNEL_NAME}",
            f"the neighbour {router} in the tunnel is a node that was removed",
        )
    for mac_address in sorted(actual.fdb.keys() - wanted.fdb.keys()):
        yield RepairStep(
            RepairStepKind.BRIDGE_COMMAND,
            f"fdb delete {mac_address} dev {TUNNEL_NAME} dst {actual.fdb[mac_address]} self",
            f"the tunnel leads to {actual.fdb[mac_address]}, a node that was removed",
        )
    for router, mac_address in wanted.neighbours.items():
        if actual.neighbours.get(router) != mac_address:
            yield RepairStep(
                RepairStepKind.IP_COMMAND,
                f"neighbour replace {router} lladdr {mac_address} dev {TUNNEL_NAME} nud permanent",
                f"the neighbour {router} in the tunnel is missing",
            )
    for destination, route in wanted.routes.items():
        if actual.routes.get(destination) != route:
            yield RepairStep(
                RepairStepKind.IP_COMMAND,
                f"route replace {destination} via {route.gateway} dev {TUNNEL_NAME} onlink "
                f"src {route.source}" + (f" mtu lock {route.mtu}" if route.mtu else ""),
                f"the route to the containers of {destination} is missing"
                if destination not in actual.routes
                else f"the route to the containers of {destination} is wrong",
            )
    for mac_address, address in wanted.fdb.items():
        if actual.fdb.get(mac_address) != address:
            yield RepairStep(
                RepairStepKind.BRIDGE_COMMAND,
                f"fdb replace {mac_address} dev {TUNNEL_NAME} dst {address} self permanent",
                f"the tunnel does not lead to the node {address}",
            )


def _plan_sysctls(
    observed: ObservedNetwork, names: Iterable[str] = tuple(REQUIRED_SYSCTLS)
) -> Iterator[RepairStep]:
    for name in names:
        value = REQUIRED_SYSCTLS[name]
        if f".{BRIDGE_NAME}." in name and BRIDGE_NAME not in observed.links:
            continue
        if observed.sysctls.get(name) != value:
            yield RepairStep(
                RepairStepKind.SYSCTL,
                f"{name}={value}",
                f"the kernel setting {name} is {observed.sysctls.get(name, 'missing')}, "
                f"not {value}",
            )
