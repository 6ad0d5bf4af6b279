"""Floating addresses with the real keepalived, in network namespaces and without Docker."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from dataclasses import replace

import pytest

from dray.machine.local_addresses import is_local_address
from dray.machine.tools import run_tool
from dray.node.network.floating import core, keepalived
from dray.node.network.floating.core import Candidacy, Standing
from dray.node.network.floating.keeper import CHECK_INTERVAL_S, AddressKeeper, AddressState
from tests.integration.network.namespaces import ROUTER, Namespace
from tests.lab.wait import wait_for

CLUSTER, PORT, TIMEOUT_S = "cluster", 8080, 30
IPV4, IPV6 = "192.0.2.100", "2001:db8::100"
ELECTION_S = 6 * core.ADVERT_INTERVAL_S
both_versions = pytest.mark.parametrize("lan", [IPV4, IPV6], indirect=True)


class Node(Namespace):
    """A node whose firewall drops by default. As in dray, IPv4 is translated and IPv6 is not."""

    def __init__(self, lan, index):
        super().__init__(lan.stack, f"192.0.2.{index}")
        self.lan, self.directory = lan, lan.directory / str(index)
        self.call(run_tool, "sysctl", "net.ipv6.conf.default.accept_dad=0", "net.ipv4.ip_forward=1")
        self.plug_into(lan, "lan", ROUTER)
        self.ip(f"address add 2001:db8::{index}/64 dev eth0")
        for command in (
            "iptables -A INPUT ! -p tcp -j DROP",
            "ip6tables -A INPUT -p ipv6-icmp -j ACCEPT",
            "ip6tables -A INPUT ! -p tcp -j DROP",
            "iptables -t nat -A PREROUTING -p tcp -m addrtype --dst-type LOCAL "
            f"-j DNAT --to {self.address}",
        ):
            self.call(run_tool, *command.split())
        options = {"family": socket.AF_INET6, "dualstack_ipv6": True}
        self.listener = self.call(socket.create_server, ("::", PORT), **options)
        self.stack.enter_context(self.listener).settimeout(TIMEOUT_S)
        self.candidacy = Candidacy(Standing.SERVING, index)
        self.restart_daemon()
        self.stack.callback(self.call, self.keeper.remove)

    def restart_daemon(self):
        """Forget all that is in memory."""
        self.keeper = AddressKeeper(self.directory, CLUSTER, self.lan.floating)
        self.state, self.has_daemon = AddressState(), True

    def update(self, later_s=0):
        """Take a step of the daemon, if it runs."""
        if self.has_daemon:
            self.state = self.call(self.keeper.update, self.candidacy, time.monotonic() + later_s)
        return self.state

    def change(self, **changes):
        """Change the node's candidacy."""
        self.candidacy = replace(self.candidacy, **changes)

    def describe_network(self):
        """Return its addresses, routes and rules."""
        commands = ("ip -br address", "ip -6 route show table all", "nft -s list ruleset")
        return [self.call(run_tool, *command.split()) for command in commands]


class Lan(Namespace):
    """The switch, which is also the client."""

    def __init__(self, stack, directory, floating):
        super().__init__(stack, ROUTER)
        self.directory, self.floating = directory, floating
        self.ip(
            "link add lan up address 02:00:00:00:00:01 type bridge",
            f"address add {ROUTER}/24 dev lan",
            "address add 2001:db8::fe/64 dev lan nodad",
        )
        self.nodes = [Node(self, index) for index in (1, 2, 3)]

    def list_holders(self):
        """Update all nodes, and return those whose kernel has the address."""
        for node in self.nodes:
            assert not node.update().problem
        return [node for node in self.nodes if node.call(is_local_address, self.floating)]

    def wait_for_holders(self, *nodes):
        """Wait until exactly these nodes have the address."""

        def is_reached():
            has_reported = all(node.state.is_held for node in nodes)
            return self.list_holders() == list(nodes) and has_reported

        wait_for(is_reached, "the address has moved", deadline_s=TIMEOUT_S, poll_s=0.2)

    def expect_no_move(self, holder):
        """Check that a node stays the only holder for longer than an election."""
        end_s = time.monotonic() + ELECTION_S

        def has_lasted():
            assert self.list_holders() == [holder]
            return time.monotonic() > end_s

        wait_for(has_lasted, "an election has passed", deadline_s=TIMEOUT_S, poll_s=0.2)

    def start(self):
        """Give the address to the first node; the second one is next."""
        first, second, _ = self.nodes
        second.change(is_preferred=True)
        wait_for(lambda: first.update().is_held, "it is held", deadline_s=TIMEOUT_S, poll_s=0.2)
        self.wait_for_holders(first)
        return self.nodes

    def visit(self, node):
        """Return both ends of a new connection, which must arrive at a node."""
        client = self.call(socket.create_connection, (self.floating, PORT), TIMEOUT_S)
        self.stack.enter_context(client)
        server = self.stack.enter_context(node.listener.accept()[0])
        server.settimeout(TIMEOUT_S)
        return client, server


@pytest.fixture
def lan(request, tmp_path):
    """Give three nodes on one switch."""
    with contextlib.ExitStack() as stack:
        yield Lan(stack, tmp_path, getattr(request, "param", IPV4))


def exchange(client, server):
    """Send several packets in each direction."""
    for sender, receiver in ((client, server), (server, client)):
        sender.sendall(b"x" * 20_000)
        with receiver.makefile("rb") as stream:
            assert len(stream.read(20_000)) == 20_000


@both_versions
def test_withdrawals_keep_open_connections_and_the_last_node_keeps_the_address(lan):
    """The third node sees two holders step down in a row."""
    first, second, third = lan.start()
    for old, new in ((first, second), (second, third)):
        lan.expect_no_move(old)
        connection = lan.visit(old)
        old.change(standing=Standing.WITHDRAWN)
        lan.wait_for_holders(new)
        exchange(*connection)
        exchange(*lan.visit(new))
    third.change(standing=Standing.WITHDRAWN)
    lan.expect_no_move(third)


@both_versions
def test_a_partition_resets_connections_and_ends_with_the_holder_on_the_leaders_side(lan):
    """Both directions are tried, because VRRP breaks a tie by address."""
    first, second, _ = lan.start()
    for lost, kept in ((first, second), (second, first)):
        client, _ = lan.visit(lost)
        lost.change(has_leader=False)
        kept.change(has_leader=True, is_preferred=True)
        lan.ip(f"link set p{lost.thread_id} nomaster")
        lan.wait_for_holders(first, second)
        client.send(b"x")
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        lan.ip(f"link set p{lost.thread_id} master lan")
        lan.wait_for_holders(kept)
        exchange(*lan.visit(kept))


def test_a_node_that_reaches_no_site_returns_the_clients_to_the_holder(lan):
    """The client reaches both sides of the partition."""
    first, second, _ = lan.start()
    lan.ip(
        *(f"link set p{node.thread_id} type bridge_slave isolated on" for node in (first, second))
    )
    lan.wait_for_holders(first, second)
    second.change(is_cut_off=True)
    lan.wait_for_holders(first)
    lan.expect_no_move(first)
    exchange(*lan.visit(first))
    second.change(is_cut_off=False)
    assert second.update().is_standby


def test_a_restart_of_the_daemon_moves_nothing_but_its_long_absence_does(lan, monkeypatch):
    """The address does not move back either."""
    first, second, _ = lan.start()
    pids = first.keeper.keepalived.list_pids()
    first.has_daemon = False
    lan.expect_no_move(first)
    monkeypatch.setattr(core, "DAEMON_ABSENCE_MAX_S", 6)  # a new release with other settings
    first.restart_daemon()
    lan.expect_no_move(first)
    assert first.keeper.keepalived.list_pids() == pids
    first.has_daemon = False
    lan.wait_for_holders(second)
    first.restart_daemon()
    lan.expect_no_move(second)


@both_versions
def test_a_killed_keepalived_leaves_no_address_and_is_restarted(lan):
    """Both processes die without cleaning up."""
    first, second, _ = lan.start()
    first.has_daemon, pids = False, first.keeper.keepalived.list_pids()
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, number)
    lan.wait_for_holders(first, second)
    first.has_daemon = True
    assert first.update() == AddressState(is_standby=True)
    assert lan.list_holders() == [second]


@both_versions
def test_the_address_is_no_source_and_its_removal_leaves_nothing(lan):
    """A daemon removes what its predecessor has set up."""
    before = [node.describe_network() for node in lan.nodes]
    first, _, _ = lan.start()
    route = first.call(run_tool, "ip", "route", "get", lan.floating.replace("100", "101"))
    assert lan.floating not in route
    assert "dray_floating" in first.call(run_tool, "nft", "list", "ruleset")
    for node in lan.nodes:
        node.restart_daemon()
        node.call(node.keeper.remove)
    assert [node.describe_network() for node in lan.nodes] == before


@both_versions
def test_an_address_that_a_machine_has_is_neither_taken_nor_removed(lan):
    """The node takes part once the address is free."""
    owner, other, _ = lan.nodes
    owner.ip(f"address add {lan.floating} dev eth0")
    assert "in use by the machine 0" in other.update().problem
    assert "of its own" in owner.update().problem
    owner.call(owner.keeper.remove)
    owner.ip(f"address delete {core.derive_router(CLUSTER, lan.floating).cidr} dev eth0")
    assert not other.update(CHECK_INTERVAL_S).problem


@pytest.mark.parametrize("lan", ["198.51.100.1", "2001:db8:1::1"], indirect=True)
def test_a_node_of_another_network_takes_no_part(lan):
    """A route through a gateway is not enough."""
    assert lan.nodes[0].update() == AddressState()
    assert not lan.nodes[0].directory.exists()


def test_a_missing_keepalived_is_reported(lan, monkeypatch):
    """The problem has the command that installs it."""
    monkeypatch.setattr(keepalived, "TOOL_SEARCH_PATH", str(lan.directory))
    assert "apt install keepalived" in lan.nodes[0].update().problem
