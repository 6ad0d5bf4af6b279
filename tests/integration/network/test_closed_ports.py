"""A port that is closed on the container's node is closed through every node."""

from __future__ import annotations

import contextlib
import select
import socket
from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.machine.tools import run_tool
from dray.model import PortProtocol, PublishedPort
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.ipam import derive_proxy_target
from dray.node.network.core.plan import plan_network_repairs
from dray.node.network.ipv6.proxy_child import derive_source_address
from dray.node.network.linux import kernel, port_guard
from tests.integration.network.namespaces import PORT, ROUTER, Network, assert_works

DB, WEB, ADMIN, IN_RANGE = 5432, 8080, 9000, 20_100
ADMIN_TARGET = 7001
ALL = {DB, WEB, ADMIN, IN_RANGE}
PORTS = (
    PublishedPort(PORT, DB),
    PublishedPort(PORT, WEB),
    PublishedPort(ADMIN_TARGET, ADMIN, host_ip="0.0.0.0"),  # noqa: S104 - overrides a default
    PublishedPort(20_000, 20_000, published_end=21_000),
    PublishedPort(PORT, DB, protocol=PortProtocol.UDP),
    PublishedPort(ADMIN_TARGET, ADMIN, protocol=PortProtocol.UDP),
)
FRIEND, PRIVATE_CLIENT = "203.0.113.7", "10.0.0.254"
SILENCE_S = 0.2  # after a later packet has taken the same path
DROP_DB = "-i eth0 -m conntrack --ctorigdstport 5432 --ctdir ORIGINAL -j DROP"


class Cluster:
    """A container on the node `home`, and the node `entry`, which has no rules."""

    def __init__(self, stack, monkeypatch):
        self.settings = {}
        monkeypatch.setattr(port_guard, "read_engine_flags", dict)
        monkeypatch.setattr(port_guard, "read_engine_settings", lambda _: self.settings)
        self.network = Network(stack, "ab")
        self.home, self.entry = self.network.nodes
        self.router = self.network.router
        self.router.ip(*(f"address add {own}/32 dev lo" for own in (FRIEND, PRIVATE_CLIENT)))
        self.router.ip("link set lo up")
        self.container = self.network.start(self.home, ports=PORTS)
        for port in (ADMIN_TARGET, IN_RANGE):
            self.container.bind(port).listen()
        self.iptables("-N DOCKER-USER", "-P FORWARD DROP")

    def iptables(self, *rules):
        """Change the rules of `home`, and let it check them as its daemon does."""
        self.home.call(kernel.change_filter_rules, rules)
        self.home.call(self._check)

    def _check(self):
        home, self.guard = self.home, port_guard.PortGuard()
        observed = replace(kernel.read_network_state(), is_engine_reachable=False)
        kernel.apply_steps(plan_network_repairs(home.config, observed).steps)
        assert home.balancer.is_table_intact()
        policy = self.guard.sync(home.config, observed, home.firewall.list_host_rules())
        home.balancer.set_port_policy(policy)
        home.balancer.write_changes()

    def list_open(self, node, client=ROUTER, *, as_proxy=False):
        """Return the TCP ports that a client reaches through a node, or its IPv6 proxy does."""
        place, address = (
            (node, derive_proxy_target("")) if as_proxy else (self.router, node.address)
        )
        sockets = {}
        for port in ALL:
            sockets[port] = place.stack.enter_context(place.call(socket.socket))
            sockets[port].bind((client, 0))
            sockets[port].setblocking(False)
            sockets[port].connect_ex((address, port))
        self.entry.connect(self.container, self.container.address, PORT)
        waiting = set(sockets.values())
        while waiting and (done := select.select((), waiting, (), SILENCE_S)[1]):
            waiting -= set(done)
        errors = {p: s.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) for p, s in sockets.items()}
        for sock in sockets.values():
            sock.close()
        return {port for port, sock in sockets.items() if sock not in waiting and not errors[port]}


@pytest.fixture
def cluster(monkeypatch):
    """Return two nodes without rules."""
    with contextlib.ExitStack() as stack:
        yield Cluster(stack, monkeypatch)


def test_the_rules_of_the_containers_node_hold_through_another_node(cluster):
    """They close the same ports there as on the node itself, and can change at any time."""
    chain = "-A DOCKER-USER"
    open_by_rules = {
        (f"{chain} {DROP_DB}",): ALL - {DB},
        (f"{chain} -i eth0 -p tcp --dport {ADMIN_TARGET} -j REJECT",): ALL - {ADMIN},
        (f"{chain} -m conntrack --ctorigdst 192.0.2.1 --ctorigdstport 20100 -j DROP",): ALL
        - {IN_RANGE},
        (f"{chain} -i eth1 -j DROP",): ALL,
        (  # in the manner of ufw-docker
            f"{chain} -p tcp --dport {PORT} -j ACCEPT",
            f"{chain} -s 10.0.0.0/8 -j RETURN",
            f"{chain} -d 10.0.0.0/8 -p tcp --syn -j DROP",
        ): {DB, WEB},
        (): ALL,
    }
    for rules, expected in open_by_rules.items():
        cluster.iptables("-F DOCKER-USER", *rules)
        found = [cluster.list_open(node) for node in (cluster.home, cluster.entry)]
        assert found == [expected, expected], rules
    observed = replace(cluster.home.call(kernel.read_network_state), is_engine_reachable=False)
    steps = cluster.home.call(plan_network_repairs, cluster.home.config, observed).steps
    assert not [step.problem for step in steps if "route" in step.problem]
    assert "clsact" not in cluster.home.call(run_tool, "tc", "qdisc", "show")


def test_an_allowed_client_passes_with_its_address_and_open_connections_stay(cluster):
    """Its first packet passes, without a retransmission."""
    visitor, entry = cluster.network.visitor, cluster.entry
    earlier = visitor.connect(cluster.container, entry.address, DB)
    cluster.iptables("-A DOCKER-USER -i eth0 ! -s 203.0.113.0/24 -j DROP")
    assert_works(*earlier)
    client = cluster.router.stack.enter_context(cluster.router.call(socket.socket))
    client.bind((FRIEND, 0))
    client.settimeout(0.9)  # less than a retransmission takes
    client.connect((entry.address, DB))
    with cluster.container.listener.accept()[0] as server:
        assert server.getpeername() == client.getsockname()
        assert_works(client, server)
    assert cluster.list_open(entry) == set()
    assert cluster.list_open(entry, FRIEND) == ALL


def test_a_client_is_judged_on_the_interface_that_leads_to_it(cluster):
    """A rule or a default address may keep a port for a private network."""
    cluster.home.ip(
        "link add eth1 up type veth peer name switch",
        "link set switch up",
        "address add 10.0.0.1/24 dev eth1",
    )
    cluster.iptables("-A DOCKER-USER -i eth0 -j DROP")
    assert cluster.list_open(cluster.entry) == set()
    assert cluster.list_open(cluster.entry, PRIVATE_CLIENT) == ALL
    cluster.settings = {"ip": "10.0.0.1"}
    cluster.iptables("-F DOCKER-USER")
    assert cluster.list_open(cluster.entry) == {ADMIN}
    assert cluster.list_open(cluster.entry, PRIVATE_CLIENT) == ALL


def test_a_client_is_judged_whatever_route_leads_to_it(cluster):
    """There may be several next hops, none at all, or a bridge without a carrier."""
    cluster.home.ip(
        "link add eth1 up type veth peer name switch",
        "link set switch up",
        "address add 172.30.0.1/24 dev eth1",
        "route replace default nexthop via 172.30.0.2 nexthop via 172.30.0.3",
        "link add virbr0 up type veth peer name unplugged",
        "address add 10.0.0.1/24 dev virbr0",
    )
    cluster.iptables(f"-A DOCKER-USER {DROP_DB.replace('eth0', 'eth1')}")
    assert cluster.list_open(cluster.entry, FRIEND) == ALL - {DB}
    assert cluster.list_open(cluster.entry, PRIVATE_CLIENT) == ALL - {DB}
    cluster.home.ip("route delete default")
    cluster.iptables("-F DOCKER-USER", f"-A DOCKER-USER -s {FRIEND} {DROP_DB}")
    assert cluster.list_open(cluster.entry, FRIEND) == ALL - {DB}


def test_ports_stay_open_and_closed_while_daemons_restart(cluster):
    """A new daemon writes the table before gossip has reported any container."""
    cluster.iptables(f"-A DOCKER-USER {DROP_DB}")
    for node in cluster.network.nodes:
        old = node.balancer
        new = LoadBalancerTable(node.config, node.firewall, node.claims, has_return_path=True)
        new.set_port_policy(old._port_policy)
        for task_id, task in old._tasks.items():
            new.set_task(task_id, task)
        new.inherit_previous_table(node.call(node.firewall.list_table))
        node.call(new.write_changes)
        node.balancer = new
    assert cluster.list_open(cluster.entry) == ALL - {DB}
    cluster.network.follow()
    for node in cluster.network.nodes:
        node.call(node.balancer.end_handover)
        node.call(node.balancer.write_changes)
    assert cluster.list_open(cluster.entry) == ALL - {DB}


def test_a_table_of_nftables_holds_too(cluster):
    """Docker's nftables backend has no `DOCKER-USER`."""
    rule = f'iifname "eth0" meta l4proto tcp ct original proto-dst {DB} drop'
    chain = f"chain ports {{ type filter hook forward priority 0; {rule}; }}"
    cluster.home.call(run_tool, "nft", f"table inet admin {{ {chain}; }}")
    cluster.iptables()
    assert cluster.list_open(cluster.entry) == ALL - {DB}


def test_ports_with_one_target_are_told_apart_for_ipv6_clients_and_close_without_a_hint(cluster):
    """An entry node of an earlier release sends no hint."""
    cluster.iptables(f"-A DOCKER-USER {DROP_DB}")
    source = derive_source_address("2001:db8::7")
    assert cluster.list_open(cluster.entry, source, as_proxy=True) == ALL - {DB}
    cluster.entry.call(run_tool, "nft", "flush map ip dray hints")
    assert cluster.list_open(cluster.entry) == ALL - {DB, WEB}


@pytest.mark.parametrize("size", [100, 4_000])
def test_datagrams_are_judged_and_arrive_once(cluster, size):
    """The fragments of a copy must not mix with those of the original."""
    cluster.iptables(f"-A DOCKER-USER {DROP_DB}")
    closed, opened = (cluster.container.bind(p, socket.SOCK_DGRAM) for p in (PORT, ADMIN_TARGET))
    client = cluster.router.bind(kind=socket.SOCK_DGRAM)
    for letter in (b"a", b"b"):
        client.sendto(letter * size, (cluster.entry.address, DB))
        client.sendto(letter * size, (cluster.entry.address, ADMIN))
        data, sender = opened.recvfrom(size)
        assert data == letter * size
        opened.sendto(letter, sender)
        assert client.recvfrom(1) == (letter, (cluster.entry.address, ADMIN))
    assert not select.select((closed, opened), (), (), 0)[0]


@pytest.mark.parametrize("settings", [{}, {"iptables": False}])
def test_no_first_packet_is_lost_on_an_interface_with_rps(cluster, monkeypatch, settings):
    """The kernel then judges the copy after the original."""
    enable = "mount -t sysfs sysfs /sys && echo 1 >/sys/class/net/eth0/queues/rx-0/rps_cpus"
    cluster.home.call(run_tool, "unshare", "--mount", "sh", "-c", enable)
    monkeypatch.setattr(port_guard, "_has_rps", lambda _: True)  # its /sys is not the node's
    cluster.settings = settings
    cluster.iptables(f"-A DOCKER-USER {DROP_DB}")
    assert cluster.list_open(cluster.entry) == ALL - {DB}
    server = cluster.container.bind(ADMIN_TARGET, socket.SOCK_DGRAM)
    client = cluster.router.bind(kind=socket.SOCK_DGRAM)
    for letter in (b"a", b"b"):
        client.sendto(letter, (cluster.entry.address, ADMIN))
        data, sender = server.recvfrom(1)
        assert (data, sender[0]) == (letter, ROUTER)
        server.sendto(letter, sender)
        assert client.recv(1) == letter
    assert not select.select((server,), (), (), SILENCE_S)[0]


def test_the_engines_default_address_holds_for_ports_without_one(cluster):
    """A port that names an address keeps it."""
    cluster.settings = {"ip": "127.0.0.1"}
    cluster.iptables()
    assert_works(*cluster.home.connect(cluster.container, "127.0.0.1", DB))
    assert [cluster.list_open(node) for node in (cluster.home, cluster.entry)] == [{ADMIN}] * 2


def test_input_guards_the_ports_of_an_engine_without_iptables(cluster):
    """Docker's own are then sockets of the host. Rules in `DOCKER-USER` still hold."""
    cluster.settings = {"iptables": False}
    cluster.iptables(
        "-P INPUT DROP",
        "-A INPUT -p udp --dport 4790 -j ACCEPT",
        f"-A INPUT -i eth0 -p tcp -m multiport --dports {WEB},{ADMIN},{IN_RANGE} -j ACCEPT",
        f"-A DOCKER-USER -i eth0 -p tcp --dport {ADMIN_TARGET} -j DROP",
    )
    for node in (cluster.home, cluster.entry):
        client, server = cluster.router.connect(cluster.container, node.address, WEB)
        assert server.getpeername() == client.getsockname()
        assert_works(client, server)
    found = [cluster.list_open(node) for node in (cluster.home, cluster.entry)]
    assert found == [{WEB, IN_RANGE}] * 2


def test_without_tc_the_ports_close_and_the_node_reports_it(cluster, monkeypatch):
    """It cannot tell which clients its rules allow."""

    def run_without_tc(program, *arguments, **options):
        if program == "tc":
            raise FailedPrecondition("the program tc is not installed")
        return run_tool(program, *arguments, **options)

    monkeypatch.setattr(port_guard, "run_tool", run_without_tc)
    cluster.iptables(f"-A DOCKER-USER {DROP_DB}")
    assert cluster.list_open(cluster.entry) == set()
    assert cluster.list_open(cluster.home) == ALL - {DB}
    assert "closed through other nodes" in cluster.guard.problems[0]
