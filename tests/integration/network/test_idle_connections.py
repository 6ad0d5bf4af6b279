"""A connection that only waits ends when its container is lost, and lasts otherwise."""

from __future__ import annotations

import select
import socket
from contextlib import ExitStack

import pytest

from dray.machine.tools import run_tool
from dray.model import MemberState
from tests.integration.network.namespaces import CLIENT, PORT, PUBLISHED, Network, assert_works
from tests.lab import wait_for
from tests.unit.node.network.builders import VIP

TCP_REPAIR = 19  # a socket in this mode closes without sending anything


@pytest.fixture
def network():
    """Yield three nodes, with a client on the first and a server on the second."""
    with ExitStack() as stack:
        made = Network(stack)
        made.client, made.server = made.start(made.nodes[0], CLIENT), made.start(made.nodes[1])
        yield made


def connect_balanced(network):
    """Return connections by the VIP and the published port, each with the server's end last."""
    node, server = network.nodes[0], network.server
    return [
        network.client.connect(server, VIP, PORT),
        network.client.connect(server, node.address, PUBLISHED),
        network.visitor.connect(server, node.address, PUBLISHED),
        node.connect(server, VIP, PORT),
        node.connect(server, "127.0.0.1", PUBLISHED),
    ]


def connect_directly(network):
    """Return connections of a container, of an ingress proxy, and one that the server opened."""
    client, server = network.client, network.server
    return [
        client.connect(server, server.address, PORT),
        network.nodes[0].connect(server, server.address, PORT),
        server.connect(client, client.address, PORT)[::-1],
    ]


def set_link(network, *, is_up):
    """Connect or disconnect the server's node, and let the others notice."""
    master = "master nodes" if is_up else "nomaster"
    network.router.ip(f"link set p{network.nodes[1].thread_id} {master}")
    network.world.set_member("b", MemberState.ALIVE if is_up else MemberState.DEAD)
    network.follow()


def assert_reset(network, connections):
    """Check that the ends that remain are reset without sending anything."""
    poller, node = select.poll(), network.nodes[0]
    for waiting, _ in connections:
        poller.register(waiting, select.POLLIN)

    def have_all_ended():
        node.call(node.balancer.close_ended_connections)  # repeats probes, as the daemon does
        return len(poller.poll(0)) == len(connections)

    wait_for(have_all_ended, "the connections end")
    for waiting, _ in connections:
        with pytest.raises(ConnectionResetError):
            waiting.recv(1)


def test_waiting_peers_are_reset_when_the_task_is_replaced(network):
    """Also one that has finished sending."""
    connections = connect_balanced(network) + connect_directly(network)
    half_closed, server = network.client.connect(network.server, VIP, PORT)
    half_closed.shutdown(socket.SHUT_WR)
    assert server.recv(1) == b""
    set_link(network, is_up=False)
    network.start(network.nodes[2])
    assert_reset(network, [*connections, (half_closed, server)])


def test_after_a_blip_only_connections_that_the_server_has_forgotten_are_reset(network):
    """As after a power cut, when the task starts again at the same address."""
    kept, forgotten = (connect_balanced(network) + connect_directly(network) for _ in range(2))
    set_link(network, is_up=False)
    for _, server in forgotten:
        server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        server.close()
    set_link(network, is_up=True)
    assert_reset(network, forgotten)
    for connection in kept:
        assert_works(*connection)


def test_another_replica_ends_only_balanced_connections(network):
    """The others last until the task itself is replaced, here on the client's node."""
    balanced, direct = connect_balanced(network), connect_directly(network)
    network.start(network.nodes[2], slot=2)
    set_link(network, is_up=False)
    assert_reset(network, balanced)
    network.router.ip(f"link set p{network.nodes[1].thread_id} master nodes")
    for connection in direct:
        assert_works(*connection)
    network.start(network.nodes[0])
    assert_reset(network, direct)


def test_a_half_closed_connection_is_tracked_for_an_hour(network):
    """Without its entry, the response would not be translated back."""
    connections = connect_balanced(network)
    for client, _ in connections:
        client.shutdown(socket.SHUT_WR)

    def list_timeouts_s():
        command = ("conntrack", "-L", "-p", "tcp", "--state", "CLOSE_WAIT")
        lines = network.nodes[0].call(run_tool, *command).splitlines()
        return [int(line.split()[2]) for line in lines]

    wait_for(lambda: len(list_timeouts_s()) == len(connections), "the server acknowledges")
    assert min(list_timeouts_s()) > 3_000
