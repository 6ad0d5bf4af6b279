"""The kernel forwards long port ranges, and holds connections to a container that is starting."""

from __future__ import annotations

import select
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import pytest

from dray.machine.tools import run_tool
from dray.model import PortProtocol, PublishedPort
from dray.node.core.gossiped_ports import pack_ports
from dray.node.gossip.core.facts.packing import encode_service_facts
from dray.node.interfaces import NetworkConfig
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.linux.firewall import Firewall
from dray.node.network.linux.port_claims import PortClaim, PortClaims
from tests.lab.inside import CLONE_NEWNET, unshare
from tests.support.clusters.dns import HOME, WEB, World, an_endpoint, node_id
from tests.unit.node.network.builders import LAYOUT, VIP, facts

HOST, BACKENDS = "192.0.2.1", ("10.193.0.1", "10.193.0.2", "10.193.0.3")
CONFIG = NetworkConfig(node_id(HOME), HOST, LAYOUT.subnet, LAYOUT.range_cidr, LAYOUT.vip_range_cidr)
TURN = PublishedPort(49_152, 49_152, protocol=PortProtocol.UDP, target_end=65_535)
SET_UP = f"""link set lo up
address add {HOST}/24 dev lo
route add local 10.193.0.0/16 dev lo
route add {LAYOUT.vip_range_cidr} dev lo src {HOST}
"""


class Host:
    """A node in its own network namespace, where the backends' addresses are local."""

    def __init__(self, stack):
        unshare(CLONE_NEWNET)
        run_tool("ip", "-batch", "-", text=SET_UP)
        self.stack, self.world = stack, World()
        self.firewall, self.claims = Firewall(), PortClaims()
        stack.callback(self.firewall.close)
        stack.callback(self.claims.close)
        self.balancer = LoadBalancerTable(CONFIG, self.firewall, self.claims)

    def publish(self, backends, *ports, affinity=False):
        """Write the table for a service."""
        endpoints = tuple(an_endpoint(slot, address) for slot, address in enumerate(backends, 1))
        service = replace(
            facts(affinity=affinity), published=pack_ports(ports), endpoints=endpoints
        )
        self.world.merge("b", WEB, encode_service_facts(service))
        self.balancer.set_view(self.world.view())
        self.balancer.write_changes()
        self.balancer.close_ended_connections()

    def bind(self, address, port):
        """Return a UDP socket."""
        bound = self.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        bound.bind((address, port))
        return bound


def run_on_host(scenario):
    """Run a scenario in a thread with a new network namespace."""
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        thread.submit(lambda: scenario(Host(stack))).result()


def send(client, destination, servers):
    """Return the address of the server that gets a datagram."""
    client.sendto(b"x", destination)
    (server,) = select.select(servers, [], [], 5)[0]
    server.recv(1)
    return server.getsockname()[0]


@pytest.mark.parametrize("host_ip", ["", HOST])
def test_a_range_follows_its_backends_and_survives_a_restart(host_ip):
    """Both of its ends keep their numbers, and a client that sent too early is redirected."""

    def scenario(host):
        port, early = replace(TURN, host_ip=host_ip), host.bind(HOST, 999)
        host.publish([], port)
        early.sendto(b"x", (HOST, 49_152))
        host.publish(BACKENDS, port)
        servers = [host.bind(address, n) for address in BACKENDS for n in (49_152, 65_535)]
        assert send(early, (HOST, 49_152), servers) in BACKENDS
        reached = {send(host.bind(HOST, n), (HOST, 65_535), servers) for n in range(1_000, 1_060)}
        assert reached == set(BACKENDS)
        host.publish(BACKENDS[2:], port)
        assert host.balancer.is_table_intact()
        restarted = LoadBalancerTable(CONFIG, host.firewall, host.claims)
        restarted.inherit_previous_table(host.firewall.list_table())
        restarted.write_changes()
        assert send(host.bind(HOST, 998), (HOST, 49_152), servers) == BACKENDS[2]
        restarted.end_handover()
        restarted.write_changes()
        assert "49152" not in host.firewall.list_table()

    run_on_host(scenario)


def test_with_affinity_a_range_and_a_single_port_pick_the_same_backend():
    """A call's signalling and its media must reach one container."""

    def scenario(host):
        host.publish(BACKENDS, TURN, PublishedPort(60_000, 3_478, 0, TURN.protocol), affinity=True)
        servers = [host.bind(address, 60_000) for address in BACKENDS]
        for number in range(2, 30):
            client = host.bind(f"192.0.2.{number}", 999)
            assert send(client, (HOST, 3_478), servers) == send(client, (HOST, 60_000), servers)

    run_on_host(scenario)


def test_the_hosts_own_sockets_inside_a_published_range_keep_their_traffic():
    """That of earlier and later servers, on the loopback address, and replies to its clients."""

    def scenario(host):
        earlier, peer = host.bind(HOST, 51_820), host.bind("192.0.2.2", 53)
        host.publish(BACKENDS, TURN)
        assert send(peer, (HOST, 51_820), [earlier]) == HOST
        client, local = host.bind(HOST, 50_000), host.bind("127.0.0.1", 50_001)
        send(client, peer.getsockname(), [peer])
        assert send(peer, (HOST, 50_000), [client]) == HOST
        assert send(peer, local.getsockname(), [local]) == "127.0.0.1"
        later = host.bind(HOST, 50_002)
        host.balancer.retry_port_claims()
        host.balancer.write_changes()
        assert send(peer, (HOST, 50_002), [later]) == HOST

    run_on_host(scenario)


def test_a_range_held_by_another_program_or_service_is_refused():
    """Docker's proxies may still hold it, or another service."""

    def scenario(host):
        claim = PortClaim("udp", "", 10_000, 300)
        for number in claim.numbers:
            host.bind(HOST, number)
        assert host.claims.list_not_busy([claim]) == []
        assert "10000-10299/udp is used by another" in host.claims.claim_port(claim, "a/b")
        assert host.claims.claim_port(claim, "a/b", takes_over=True) == ""
        assert host.claims.list_host_ports() == []
        assert "by a/b" in host.claims.claim_port(replace(claim, port_number=10_299), "a/c")
        assert host.claims.claim_port(replace(claim, port_number=10_300), "a/c") == ""

    run_on_host(scenario)


def test_a_connection_to_a_held_address_succeeds_once_the_new_task_listens():
    """Afterwards a closed port refuses again."""

    def scenario(host):
        old, new, _ = BACKENDS
        host.balancer.set_held_addresses([old], [new])
        clients = [host.stack.enter_context(socket.socket()) for _ in range(2)]
        for client, backend in zip(clients, (old, new), strict=True):
            host.publish([backend])
            client.setblocking(False)
            # Unlike a container's, a local reset would be translated before the rule sees it.
            client.connect_ex((VIP if backend == old else new, 80))
        assert select.select([], clients, [], 0)[1] == []
        server = host.stack.enter_context(socket.create_server((new, 80)))
        server.settimeout(10)
        for _ in clients:
            host.stack.enter_context(server.accept()[0])
        host.balancer.set_held_addresses([], [])
        host.balancer.write_changes()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((new, 81), 5)

    run_on_host(scenario)
