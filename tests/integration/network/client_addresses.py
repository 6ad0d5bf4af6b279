"""Checks the return path with real traffic, for each version of nftables that is tested."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import ip_address, ip_network

from dray.machine.tools import run_tool
from dray.node.network.core.ipv6_plan import list_container_commands
from dray.node.network.ipv6.node_ipv6 import NodeIpv6
from dray.node.network.ipv6.proxy import stop_port_proxy
from tests.integration.network.namespaces import (
    CLIENT,
    PORT,
    PUBLISHED,
    ROUTER,
    Network,
    assert_works,
)
from tests.lab import wait_for

RANGE6, CLIENT6 = "fd00:1::/96", "2001:db8::ff"


def check_client_addresses():
    """Connect through every node, with one source port, and from the container's own node."""
    with ExitStack() as stack:
        network = Network(stack)
        entry, home, _ = network.nodes
        assert home.call(home.firewall.supports_return_path)
        home.balancer.configure(replace(home.config, peers=()))
        container = network.start(home)
        home.balancer.configure(home.config)  # the peers join a table that exists already
        neighbour = network.start(home, CLIENT)
        connections = [
            network.visitor.connect(container, node.address, PUBLISHED, source_port=30_000)
            for node in network.nodes
        ]
        connections += [
            own.connect(container, entry.address, PUBLISHED) for own in (home, neighbour)
        ]
        seen = [server.getpeername()[0] for _, server in connections]
        assert seen == [ROUTER] * 3 + [home.address] * 2
        home.call(home.balancer.rebuild_table)
        assert home.call(home.balancer.is_table_intact)
        for connection in connections:
            assert_works(*connection)
        _check_datagrams(network, container)
        home.ip("link set dray-vx mtu 1420")
        _check_path_mtu(container, *connections[2], 1420)  # whose source port is translated
        # The smallest MTU is that of the tunnel, and then that of the client's router.
        for mtu, hop, device in ((1390, home, "dray-vx"), (1300, network.router, "home")):
            hop.ip(f"link set {device} mtu {mtu}")
            _check_path_mtu(container, *connections[0], mtu)


def _check_datagrams(network, container):
    server = container.bind(PORT, socket.SOCK_DGRAM)
    client = network.visitor.bind(kind=socket.SOCK_DGRAM)
    for payload in (b"small", b"fragmented" * 500):
        for node in network.nodes:
            client.sendto(payload, (node.address, PUBLISHED))
            received, sender = server.recvfrom(9_000)
            assert sender[0] == ROUTER
            server.sendto(received, sender)
            assert client.recvfrom(9_000) == (payload, (node.address, PUBLISHED))


def _check_path_mtu(container, client, server, mtu):
    payload = bytes(range(256)) * 40
    server.sendall(payload)
    with client.makefile("rb") as stream:
        assert stream.read(len(payload)) == payload
    wait_for(
        lambda: f"mtu {mtu}" in container.call(run_tool, "ip", "route", "get", ROUTER),
        "the container learns the path's MTU",
    )


def check_ipv6_client_addresses(directory):
    """Connect over IPv6 to a program that listens on IPv4, and then also on IPv6."""
    with ExitStack() as stack:
        network = Network(stack, "ab")
        outsider, home = network.router, network.nodes[1]
        container = network.start(home, range6=RANGE6)
        container.ip(*list_container_commands("eth0", container.address6))
        outsider.ip(f"address add {CLIENT6}/64 dev nodes nodad")
        for node in network.nodes:
            node.ip(f"address add 2001:db8::{node.name}/64 dev eth0 nodad")
            stack.callback(stop_port_proxy, directory / node.name)
            ipv6 = NodeIpv6(directory / node.name, node.claims)
            config = replace(node.config, range6_cidr=RANGE6)
            assert not node.call(ipv6.sync, config, node.balancer, node.firewall.nft_client)
        servers = (container.listener, container.bind(PORT, socket.SOCK_DGRAM))
        (stand_in,) = {
            _find_source(outsider, f"2001:db8::{node.name}", server)
            for server in servers
            for node in network.nodes
        }
        assert ip_address(stand_in) in ip_network("240.0.0.0/10")
        assert _find_source(home, "::1", container.listener) == home.gateway
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            server = container.bind(PORT, kind, socket.AF_INET6)
            assert _find_source(outsider, "2001:db8::b", server) == CLIENT6


def _find_source(namespace, address, server):
    """Exchange data with a server through a node, and return the address that the server sees."""
    client = namespace.bind(kind=server.type, family=socket.AF_INET6)
    if server.type == socket.SOCK_STREAM:
        server.listen()
        client.connect((address, PUBLISHED))
        accepted, sender = server.accept()
        with accepted:
            assert_works(client, accepted)
    else:
        for payload in (b"small", b"fragmented" * 500):
            client.sendto(payload, (address, PUBLISHED))
            received, sender = server.recvfrom(9_000)
            server.sendto(received, sender)
            assert client.recv(9_000) == payload
    return sender[0]
