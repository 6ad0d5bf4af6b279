"""Checks the return path with real traffic, for each version of nftables that is tested."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from dataclasses import replace

from dray.machine.tools import run_tool
from tests.integration.network.namespaces import (
    CLIENT,
    PORT,
    PUBLISHED,
    ROUTER,
    Network,
    assert_works,
)
from tests.lab import wait_for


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
