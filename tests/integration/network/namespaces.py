"""Nodes with the product's routes and table, in network namespaces and without Docker."""

from __future__ import annotations

import contextlib
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from dray.clock import SystemClock
from dray.cluster.ipv6 import map_to_ipv6
from dray.machine.tools import run_tool
from dray.model import PortProtocol, PublishedPort, ServiceKey
from dray.node.gossip.core.facts.packing import encode_service_facts
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.plan import plan_network_repairs
from dray.node.network.core.table.isolation import TaskFirewallInfo, derive_mac_address
from dray.node.network.linux import kernel
from dray.node.network.linux.firewall import Firewall
from dray.node.network.linux.port_claims import PortClaims
from tests.lab.inside import CLONE_NEWNET, unshare
from tests.support.clusters.dns import WEB, World, an_endpoint, node_id
from tests.unit.node.network.builders import LAYOUT, facts

PORT, PUBLISHED = 7000, 8080
ROUTER = "192.0.2.254"
TIMEOUT_S = 60
CLIENT = ServiceKey("shop", "client")
_PORTS = tuple(
    PublishedPort(PORT, PUBLISHED, protocol=kind) for kind in (PortProtocol.TCP, PortProtocol.UDP)
)


class Namespace:
    """A network namespace, which lasts as long as its thread and its sockets."""

    def __init__(self, stack, address):
        self.stack, self.address = stack, address
        self._thread = stack.enter_context(ThreadPoolExecutor(1))
        self.call(unshare, CLONE_NEWNET)
        self.thread_id = self.call(threading.get_native_id)

    def call(self, function, *arguments, **options):
        """Call a function inside."""
        return self._thread.submit(function, *arguments, **options).result()

    def ip(self, *commands):
        """Run commands of `ip`."""
        self.call(run_tool, "ip", "-batch", "-", text="\n".join(commands) + "\n")

    def plug_into(self, parent, bridge, gateway, mtu=1500):
        """Connect it to a bridge of another namespace."""
        parent.ip(
            f"link add p{self.thread_id} up mtu {mtu} master {bridge} type veth peer name eth0 "
            f"mtu {mtu} address {derive_mac_address(self.address)} netns {self.thread_id}"
        )
        self.ip(
            "link set lo up",
            "link set eth0 up",
            f"address add {self.address}/24 dev eth0",
            f"route add default via {gateway}",
        )

    def bind(self, port=0, kind=socket.SOCK_STREAM, family=socket.AF_INET):
        """Return a bound socket."""
        bound = self.stack.enter_context(self.call(socket.socket, family, kind))
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        bound.settimeout(TIMEOUT_S)
        if port:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(("", port))
        return bound

    def connect(self, container, address, port, source_port=0):
        """Return both ends of a connection that leads to a container."""
        client = self.bind(source_port)
        client.connect((address, port))
        server = self.stack.enter_context(container.listener.accept()[0])
        server.settimeout(TIMEOUT_S)
        return client, server


class Node(Namespace):
    """A node with strict reverse path filtering."""

    def __init__(self, router, name, peer, peers):
        super().__init__(router.stack, peer.address)
        self.name, self.gateway = name, peer.subnet.replace("0/23", "1")
        ranges = (LAYOUT.range_cidr, LAYOUT.vip_range_cidr)
        self.config = NetworkConfig(peer.node_id, peer.address, peer.subnet, *ranges, peers=peers)
        self.plug_into(router, "nodes", ROUTER)
        self.ip("link add dray0 type bridge")
        self.call(self._configure, peer.has_return_path)

    def _configure(self, has_return_path):
        kernel.set_sysctl("net.ipv4.conf.all.rp_filter", "1")
        observed = replace(kernel.read_network_state(), is_engine_reachable=False)
        kernel.apply_steps(plan_network_repairs(self.config, observed).steps)
        self.firewall = self.stack.enter_context(contextlib.closing(Firewall()))
        self.claims = self.stack.enter_context(contextlib.closing(PortClaims()))
        self.balancer = LoadBalancerTable(
            self.config, self.firewall, self.claims, SystemClock(), has_return_path=has_return_path
        )


class Network:
    """The nodes "a", "b" and so on, and a visitor behind a router with NAT.

    The nodes in `old` have no return path, like those of earlier releases.
    """

    def __init__(self, stack, names="abc", old=""):
        self.world, self.router = World(*names), Namespace(stack, ROUTER)
        for bridge, address in (("nodes", ROUTER), ("home", "198.51.100.1")):
            self.router.ip(
                f"link add {bridge} up address {derive_mac_address(address)} type bridge",
                f"address add {address}/24 dev {bridge}",
            )
        self.router.call(kernel.set_sysctl, "net.ipv4.ip_forward", "1")
        nat = "type nat hook postrouting priority 100; ip saddr 198.51.100.0/24 masquerade;"
        self.router.call(run_tool, "nft", f"table ip home {{ chain post {{ {nat} }}; }}")
        self.visitor = Namespace(stack, "198.51.100.2")
        self.visitor.plug_into(self.router, "home", "198.51.100.1")
        peers = tuple(
            NetworkPeer(
                node_id(name),
                f"192.0.2.{number}",
                f"10.192.{2 * number}.0/23",
                has_return_path=name not in old,
            )
            for number, name in enumerate(names, 1)
        )
        self.nodes = [Node(self.router, *own, peers) for own in zip(names, peers, strict=True)]
        self._task_count = 0

    def start(self, node, service=WEB, slot=1, range6="", ports=_PORTS):
        """Return a container that listens, and is a node's only one of its service."""
        self._task_count += 1
        address = f"{node.gateway}{self._task_count}"
        container = Namespace(node.stack, address)
        container.plug_into(node, "dray0", node.gateway, mtu=1450)
        container.address6 = range6 and map_to_ipv6(range6, address)
        container.listener = container.bind(PORT)
        container.listener.listen()
        endpoint = an_endpoint(slot, address, service=service, task=self._task_count)
        info = TaskFirewallInfo(
            address, derive_mac_address(address), endpoint.networks, True, container.address6
        )
        node.balancer.set_task(endpoint.task_id, AttachedTask(service, info))
        settings = replace(facts(), published=ports) if service == WEB else facts("")
        value = encode_service_facts(replace(settings, endpoints=(endpoint,)))
        self.world.merge(node.name, service, value)
        self.follow()
        return container

    def follow(self):
        """Let the nodes follow gossip, except those that it reports as dead."""
        view = self.world.view()
        nodes = [n for n in self.nodes if view.member(n.config.node_id).state.name != "DEAD"]
        for node in nodes:
            node.balancer.set_view(view)
            node.call(node.balancer.write_changes)
        for node in nodes:
            node.call(node.balancer.close_ended_connections)


def assert_works(client, server):
    """Check that data passes in both directions."""
    for sender, receiver in ((client, server), (server, client)):
        sender.sendall(b"x")
        assert receiver.recv(1) == b"x"
