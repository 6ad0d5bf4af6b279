"""A node's network configuration, and the kernel state that matches it."""

from __future__ import annotations

from dataclasses import replace

from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.observed import DockerNetwork, Link, ObservedNetwork, Route
from dray.node.network.core.plan import REQUIRED_SYSCTLS
from tests.unit.node.network.builders import LAYOUT, node_id

CONFIG = NetworkConfig(
    node_id(1),
    "192.0.2.1",
    LAYOUT.subnet,
    LAYOUT.range_cidr,
    LAYOUT.vip_range_cidr,
    peers=(
        NetworkPeer(node_id(1), "192.0.2.1", LAYOUT.subnet),
        NetworkPeer(node_id(2), "192.0.2.2", "10.192.4.0/23"),
        NetworkPeer(node_id(3), "192.0.2.3", "10.192.6.0/23"),
    ),
)
TUNNEL = {
    "id": "7777", "port": "4790", "local": "192.0.2.1", "learning": "false", "udp_csum": "false",
}  # fmt: skip
LINKS = {
    "eth0": Link("eth0", addresses=("192.0.2.1/24",)),
    "dray0": Link(
        "dray0",
        "bridge",
        1450,
        addresses=("10.192.2.1/23",),
        mac_address="02:42:0a:c0:02:01",
        link_options={"nf_call_iptables": "1"},
    ),
    "dray-vx": Link("dray-vx", "vxlan", 1450, mac_address="02:42:0a:c0:02:00", link_options=TUNNEL),
}
GATEWAY = "10.192.2.1"
PEER_TWO = Route("10.192.4.0/23", "dray-vx", gateway="10.192.4.0", source=GATEWAY)
HARDWARE_TWO, HARDWARE_THREE = "02:42:0a:c0:04:00", "02:42:0a:c0:06:00"
ROUTES = (
    Route("default", "eth0", gateway="192.0.2.254"),
    Route("192.0.2.0/24", "eth0", source="192.0.2.1"),
    Route("10.192.2.0/23", "dray0", source=GATEWAY),
    Route("10.224.0.0/16", "dray0", source=GATEWAY),
    Route("10.192.0.0/11", "dray0", source=GATEWAY, metric=9998),
    Route("10.192.0.0/11", kind="unreachable", metric=9999),
    PEER_TWO,
    replace(PEER_TWO, destination="10.192.6.0/23", gateway="10.192.6.0"),
)
RULES = (
    "-A FORWARD -i dray-vx -j ACCEPT",
    "-A FORWARD -i dray0 -o dray-vx -j ACCEPT",
    "-A FORWARD -i dray0 -o dray0+ -j ACCEPT",
    "-A FORWARD -j DOCKER-USER",
    "-A FORWARD -o dray0 -j ACCEPT",
    "-A FORWARD -o dray-vx -j ACCEPT",
    "-A FORWARD -j DOCKER-FORWARD",
)
INPUT_RULES = (
    "-d 10.192.2.1/32 -i dray0 -p udp -m udp --dport 53 -j ACCEPT",
    "-d 10.192.2.1/32 -i dray0 -p tcp -m tcp --dport 53 -j ACCEPT",
    "-d 10.192.2.1/32 -i dray-vx -p icmp -m icmp --icmp-type 8 -j ACCEPT",
)
DOCKER = DockerNetwork(LAYOUT.subnet, GATEWAY, "dray0", 1450, masquerades=False)
RIGHT = ObservedNetwork(
    LINKS,
    ROUTES,
    {**REQUIRED_SYSCTLS, "net.bridge.bridge-nf-call-iptables": "0"},
    forward_rules=RULES,
    docker_network=DOCKER,
    tunnel_neighbours={"10.192.4.0": HARDWARE_TWO, "10.192.6.0": HARDWARE_THREE},
    tunnel_fdb={HARDWARE_TWO: "192.0.2.2", HARDWARE_THREE: "192.0.2.3"},
    input_rules=tuple(f"-A INPUT {rule}" for rule in INPUT_RULES),
)


def without_link(name: str) -> ObservedNetwork:
    """Return the right state without an interface and what goes with it."""
    links = {other: link for other, link in LINKS.items() if other != name}
    routes = tuple(route for route in ROUTES if route.device != name)
    gone: dict[str, str] = {}
    kept = replace(RIGHT, links=links, routes=routes)
    return replace(kept, tunnel_neighbours=gone, tunnel_fdb=gone) if name == "dray-vx" else kept


END_COMMAND = f"fdb replace {HARDWARE_TWO} dev dray-vx dst 192.0.2.2 self permanent"


TUNNEL_COMMAND = (
    "link add dray-vx address 02:42:0a:c0:02:00 type vxlan id 7777 dstport 4790 local 192.0.2.1 "
    "nolearning noudpcsum"
)
