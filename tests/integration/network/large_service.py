"""Balances a service with many endpoints in a network namespace, and counts its connections."""

from __future__ import annotations

import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

from dray.machine.tools import run_tool
from dray.model import PublishedPort
from dray.node.gossip.core.facts.packing import encode_service_facts
from dray.node.interfaces import NetworkConfig
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.table.ruleset import SHARED_PLACES_MAX
from dray.node.network.linux.firewall import Firewall
from dray.node.network.linux.port_claims import PortClaims
from tests.lab.inside import CLONE_NEWNET, unshare
from tests.support.clusters.dns import HOME, WEB, World, an_endpoint, node_id
from tests.unit.node.network.builders import LAYOUT, VIP, facts

HOST = "192.0.2.1"
FRONTENDS = ((VIP, 80), (HOST, 8080), (HOST, 8081))
PORTS = (PublishedPort(80, 8080), PublishedPort(80, 8081, host_ip=HOST))
CONFIG = NetworkConfig(node_id(HOME), HOST, LAYOUT.subnet, LAYOUT.range_cidr, LAYOUT.vip_range_cidr)
SET_UP = f"""link set lo up
address add {HOST} dev lo
route add local 10.193.0.0/16 dev lo
route add {LAYOUT.vip_range_cidr} dev lo src {HOST}
"""
TRIES_PER_ENDPOINT = 60  # an even spread is outside 15 to 130 in under one of 10**8 runs


def run_in_own_network(story):
    """Run a story with a listener on all endpoints' addresses."""
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:

        def run():
            unshare(CLONE_NEWNET)
            run_tool("ip", "-batch", "-", text=SET_UP)
            story(stack, stack.enter_context(socket.create_server(("", 80))))

        thread.submit(run).result()


def start_balancer(stack):
    """Return a balancer, and its firewall."""
    firewall, claims = Firewall(), PortClaims()
    stack.callback(firewall.close)
    stack.callback(claims.close)
    has_lists = firewall.supports_lists()
    return LoadBalancerTable(CONFIG, firewall, claims, has_lists=has_lists), firewall


def serve(world, balancer, slots):
    """Publish these slots; return their addresses."""
    endpoints = [an_endpoint(slot, f"10.193.{slot // 200}.{slot % 200 + 1}") for slot in slots]
    for number, node in enumerate("bcde"):
        published = replace(facts(), published=PORTS, endpoints=tuple(endpoints[number::4]))
        world.merge(node, WEB, encode_service_facts(published))
    balancer.set_view(world.view())
    balancer.write_changes()
    balancer.close_ended_connections()
    return {endpoint.address for endpoint in endpoints}


def count_connections(listener, frontend, tries):
    """Return how many connections reached each address."""
    counts = Counter()
    for _ in range(tries):
        with socket.create_connection(frontend, timeout=10), listener.accept()[0] as accepted:
            counts[accepted.getsockname()[0]] += 1
    return counts


def check_scaling():
    """Grow and shrink a service: load stays even, and connections stay open."""

    def story(stack, listener):
        world, (balancer, firewall) = World(HOME, *"bcde"), start_balancer(stack)
        serve(world, balancer, [1])
        firewall.rebuild_table = None
        clients = [stack.enter_context(socket.create_connection(to, 10)) for to in FRONTENDS]
        servers = [stack.enter_context(listener.accept()[0]) for _ in clients]
        many = range(1, SHARED_PLACES_MAX + 6)
        for number, slots in enumerate((many, [*many, 90], [1, *many[4:], 91], many, [1, 2])):
            addresses = serve(world, balancer, slots)
            tries = TRIES_PER_ENDPOINT * len(addresses)
            counts = count_connections(listener, FRONTENDS[number % 3], tries)
            assert counts.keys() == addresses
            assert all(15 <= count <= 130 for count in counts.values()), counts
            for client, server in zip(clients, servers, strict=True):
                server.sendall(b"x")
                assert client.recv(1) == b"x"
        assert "list_" not in firewall.list_table()

    run_in_own_network(story)
