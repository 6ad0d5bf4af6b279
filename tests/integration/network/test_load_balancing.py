"""Connections go where they should while endpoints come, go, drain and die."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace

import pytest

from dray.model import Health, MemberState, PortProtocol, PublishedPort, PublishMode
from dray.node.interfaces import AttachRefused
from tests.integration.network.lab_cluster import (
    CLIENT,
    PORT,
    Box,
    Cluster,
    Node,
    Try,
    kept_cluster,
    published,
    service,
    vip,
)
from tests.lab import Process, wait_for

pytestmark = pytest.mark.timeout(300)  # a lab with containers, on a machine that does much else

# Connects and prints who answers; then prints how the connection ends, and when: the number of
# lines that came back before it did.
HOLDER = """
import socket, sys
held = socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=20)
lines = held.makefile("rwb")
print(lines.readline().decode().split()[0], flush=True)
for line in sys.stdin.buffer:
    try:
        lines.write(line)
        lines.flush()
        print("kept" if lines.readline() == line else "closed", flush=True)
    except OSError as error:
        print(type(error).__name__, flush=True)
        break
"""
# Connects again and again, and responds to "go" between two connections. After any other line it
# prints how often it connected, and every kind of failure.
STEADY = """
import json, select, socket, sys
failures, count = {}, 0
print("begun", flush=True)
while True:
    if select.select([sys.stdin], [], [], 0.005)[0]:
        if sys.stdin.readline() != "go\\n":
            break
        print("idle", flush=True)
    count += 1
    try:
        with socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=5) as one:
            one.sendall(b"hello")
            with one.makefile("rb") as lines:
                lines.readline()
                assert lines.read(5) == b"hello"
    except (OSError, AssertionError) as error:
        name = type(error).__name__
        failures[name] = failures.get(name, 0) + 1
print(json.dumps([count, failures]))
"""
# The same with datagrams from one socket, each tried once.
DATAGRAMS = """
import socket, sys
held = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
held.connect((sys.argv[1], int(sys.argv[2])))
held.settimeout(2)
for line in sys.stdin:
    try:
        held.send(bytes(64))
        print(held.recv(100).decode().split()[0], flush=True)
    except OSError as error:
        print(type(error).__name__, flush=True)
"""

# Talks to an address from a fixed port; prints who answered.
SAME_PORT = """
import socket, struct, sys
with socket.socket() as one:
    one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    one.settimeout(5)
    one.bind(("", 30000))
    one.connect((sys.argv[1], int(sys.argv[2])))
    lines = one.makefile("rwb")
    name = lines.readline().split()[0].decode()
    for _ in range(1_000):
        lines.write(b"hello\\n")
        lines.flush()
        assert lines.readline() == b"hello\\n"
    print(name)
"""


@pytest.fixture(scope="module")
def kept(pytestconfig: pytest.Config) -> Iterator[Cluster]:
    """Keep three nodes, with a client on the first one."""
    with kept_cluster(pytestconfig) as made:
        made.services = {"client": service(250)}
        made.start(made.nodes[0], "client", 1)
        yield made


@pytest.fixture
def cluster(kept: Cluster) -> Iterator[Cluster]:
    """Lend the nodes; the test's own containers and services go after it."""
    yield kept
    kept.states.clear()
    for box in [box for box in kept.boxes.values() if box.slot.service != "client"]:
        kept.remove(box, tell=False)
    gone = [name for name in kept.services if name != "client"]
    for name in gone:
        kept.services[name] = replace(kept.services[name], vip="", published=())
    kept.tell()
    for name in gone:
        del kept.services[name]


def client(cluster: Cluster) -> Box:
    """Return the container that asks."""
    return cluster.boxes["client.1"]


def spread(cluster: Cluster, address: str, port: int = PORT, tries: int = 40) -> set[str]:
    """Return who answers to many connections, or how they fail."""
    outcomes = client(cluster).reach([("tcp", address, port, 0)] * tries)
    return {outcome if isinstance(outcome, str) else outcome[0] for outcome in outcomes}


def web_on_each_node(cluster: Cluster, *ports: PublishedPort, affinity: bool = False) -> list[Box]:
    """Run one container of `web` on every node."""
    cluster.services["web"] = service(1, ports, affinity=affinity)
    cluster.start_all((node, "web", node.host.index, ("default",)) for node in cluster.nodes)
    cluster.tell()
    return [cluster.boxes[f"web.{node.host.index}"] for node in cluster.nodes]


def program(box: Box, code: str, *arguments: str) -> Process:
    """Start a program in a container's network, with pipes."""
    return box.node.host.popen(
        ["nsenter", f"--net=/proc/{box.pid}/ns/net", sys.executable, "-c", code, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )


def say(process: Process) -> str:
    """Give a program a line, and return the one that it prints."""
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(b"go\n")
    process.stdin.flush()
    return process.stdout.readline().decode().strip()


def test_connections_spread_over_ready_endpoints(cluster: Cluster) -> None:
    """Endpoints that are unhealthy, draining or on a suspect or dead node get no connections."""
    one, two, three = web_on_each_node(cluster)
    assert spread(cluster, vip(1)) == {"web.1", "web.2", "web.3"}
    two.health = Health.UNHEALTHY
    cluster.tell()
    assert spread(cluster, vip(1)) == {"web.1", "web.3"}
    one.draining = True
    cluster.tell()
    assert spread(cluster, vip(1)) == {"web.3"}
    cluster.states[three.node.node_id] = MemberState.SUSPECT
    cluster.tell()
    assert spread(cluster, vip(1)) == {"web.3"}
    cluster.states[three.node.node_id] = MemberState.DEAD
    cluster.tell()
    assert spread(cluster, vip(1)) == {"web.1", "web.2"}  # not ready, but known to run


def test_connections_to_a_vip_without_endpoints_are_refused(cluster: Cluster) -> None:
    """Its own address and those of nobody refuse at once; they do not hang."""
    cluster.services["web"] = service(1)
    cluster.tell()
    assert spread(cluster, vip(1), tries=2) == {"ConnectionRefusedError"}
    assert spread(cluster, "10.224.9.9", tries=2) == {"ConnectionRefusedError"}
    assert spread(cluster, "10.220.0.9", tries=2) == {"ConnectionRefusedError"}


def test_tcp_to_a_removed_endpoint_is_reset_and_udp_moves_to_another(cluster: Cluster) -> None:
    """Open connections break at the next write, and datagrams find another endpoint."""
    web_on_each_node(cluster)
    held, datagrams = program(client(cluster), HOLDER, vip(1), str(PORT)), None
    try:
        assert held.stdout is not None
        server = held.stdout.readline().decode().strip()
        assert say(held) == "kept"
        datagrams = program(client(cluster), DATAGRAMS, vip(1), str(PORT))
        first = say(datagrams)
        assert first == say(datagrams)
        for name in {server, first}:
            cluster.remove(cluster.boxes[name])
        assert say(held) in ("ConnectionResetError", "closed", "BrokenPipeError")
        # A conntrack scan that follows another is deferred. Without it the flow would never move,
        # because each datagram keeps its entry alive.
        wait_for(lambda: say(datagrams) in cluster.boxes, "datagrams reach another endpoint")
    finally:
        for process in (held, datagrams):
            if process is not None:
                process.kill()
                process.communicate()


def test_closed_connections_soon_leave_conntrack(cluster: Cluster) -> None:
    """Docker would find them when their container ends, and take the client's next one for them."""
    cluster.services["web"] = service(1, (published(8080),))
    box = cluster.start(cluster.nodes[0], "web", 1)
    cluster.tell()

    def states() -> list[str]:
        words = ["conntrack", "-L", "-p", "tcp", "-r", box.address]
        lines = cluster.nodes[0].host.exec(words).stdout.splitlines()
        return [line.split()[3] for line in lines]

    held = program(client(cluster), HOLDER, vip(1), str(PORT))
    try:
        assert say(held) == "web.1"
        ways = ((vip(1), PORT), (box.address, PORT), (cluster.nodes[0].config.address, 8080))
        for address, port in ways:
            assert spread(cluster, address, port, tries=3) == {"web.1"}
        wait_for(lambda: states() == ["ESTABLISHED"], "the others are forgotten", deadline_s=5)
        cluster.remove(box)
        assert states() == []
    finally:
        held.kill()
        held.communicate()


def test_a_source_port_can_be_reused_between_direct_and_vip_connections(cluster: Cluster) -> None:
    """The later one is to the service's address, and its packets have to be translated."""
    cluster.services["web"] = service(1)
    far = cluster.start(cluster.nodes[1], "web", 1)
    cluster.tell()
    for address in (far.address, vip(1), far.address):
        said = client(cluster).run(sys.executable, "-c", SAME_PORT, address, str(PORT))
        assert said == "web.1\n"
        # As after the seconds that the kernel remembers an ended connection for.
        cluster.nodes[0].host.exec(["conntrack", "-D", "-s", client(cluster).address])


def test_a_draining_endpoint_keeps_its_connections(cluster: Cluster) -> None:
    """What is open goes on until the container stops; what is new goes elsewhere."""
    web_on_each_node(cluster)
    held = program(client(cluster), HOLDER, vip(1), str(PORT))
    try:
        assert held.stdout is not None
        server = held.stdout.readline().decode().strip()
        cluster.boxes[server].draining = True
        cluster.tell()
        assert server not in spread(cluster, vip(1))
        assert say(held) == "kept"
    finally:
        held.kill()
        held.communicate()


def test_no_connection_fails_while_endpoints_are_replaced(cluster: Cluster) -> None:
    """In the right order (start, tell; drain, tell; stop) replacing endpoints harms nobody."""
    web_on_each_node(cluster)
    steady = program(client(cluster), STEADY, vip(1), str(PORT))
    try:
        assert steady.stdout is not None
        assert steady.stdout.readline() == b"begun\n"
        for slot in range(4, 10):
            cluster.start(cluster.nodes[slot % 3], "web", slot)
            cluster.tell()
            old = cluster.boxes[f"web.{slot - 3}"]
            old.draining = True
            cluster.tell()
            assert say(steady) == "idle"  # its last connection to the old one has ended
            cluster.remove(old)
        count, failures = json.loads(steady.communicate(b"end\n")[0])
        assert failures == {}
        assert count > 50
    finally:
        steady.kill()
        steady.communicate()


def test_affinity_keeps_a_client_with_its_endpoint(cluster: Cluster) -> None:
    """One client always reaches the same endpoint, from every node, until that one goes."""
    web_on_each_node(cluster, published(8080), affinity=True)
    (found,) = spread(cluster, vip(1))
    assert spread(cluster, vip(1)) == {found}
    outside: list[Try] = [("tcp", node.config.address, 8080, 0) for node in cluster.nodes] * 3
    done = cluster.lab.switch_exec(
        [sys.executable, "-c", CLIENT, "5"], stdin_text=json.dumps(outside)
    )
    assert len({name for name, _ in json.loads(done.stdout)}) == 1
    cluster.remove(cluster.boxes[found])
    (other,) = spread(cluster, vip(1))
    assert other != found


def test_ports_in_host_mode_lead_to_the_nodes_own_tasks(cluster: Cluster) -> None:
    """They answer on nodes with a task only, and a second service cannot have the port there."""
    first, second, third = cluster.nodes
    port = published(8088, PublishMode.HOST)
    cluster.services["hosted"] = service(3)
    for node in (second, third):
        cluster.start(node, "hosted", node.host.index, ports=(port,))
    cluster.tell()
    assert spread(cluster, second.config.address, 8088, 4) == {"hosted.2"}
    assert spread(cluster, third.config.address, 8088, 4) == {"hosted.3"}
    assert spread(cluster, first.config.address, 8088, 2) == {"ConnectionRefusedError"}
    refused = cluster.attach(second, "other", 1, ports=(port,))
    assert isinstance(refused, AttachRefused)
    assert "port 8088/tcp is published by shop/hosted (host mode) already" in refused.message
    cluster.remove(cluster.boxes["hosted.2"])
    assert spread(cluster, second.config.address, 8088, 2) == {"ConnectionRefusedError"}


@contextlib.contextmanager
def program_on(node: Node, port: int) -> Iterator[None]:
    """Have a program of a node listen on a port; it serves a folder."""
    squatter = node.host.popen(
        [sys.executable, "-m", "http.server", str(port), "--directory", "/run/lock"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        wait_for(
            lambda: str(port) in node.host.exec(["busybox", "netstat", "-ltn"]).stdout,
            "the program listens",
        )
        yield
    finally:
        squatter.end()


def test_a_port_held_by_another_program_is_reported_and_published_once_free(
    cluster: Cluster,
) -> None:
    """That node says so and leaves the port alone; the others publish it, and it too later on."""
    first, second, _ = cluster.nodes
    with program_on(second, 8099):
        web_on_each_node(cluster, published(8099))
        said = "shop/web is not published here: port 8099/tcp is used by another program"
        assert any(message.startswith(said) for message in second.ask("problems"))
        assert first.ask("problems") == []
        assert spread(cluster, first.config.address, 8099) == {"web.1", "web.2", "web.3"}
        page = cluster.lab.switch_exec(
            ["busybox", "wget", "-q", "-O", "-", f"http://{second.config.address}:8099/"]
        )
        assert "Directory listing" in page.stdout
    wait_for(lambda: second.ask("problems") == [], "the port is published", deadline_s=40)
    assert spread(cluster, second.config.address, 8099) == {"web.1", "web.2", "web.3"}


def test_with_takes_over_the_service_gets_a_port_that_a_program_still_holds(
    cluster: Cluster,
) -> None:
    """New connections come to the service while the program still listens, and after it."""
    node = cluster.nodes[1]
    with program_on(node, 8098):
        web_on_each_node(cluster, replace(published(8098), takes_over=True))
        assert node.ask("problems") == []
        assert spread(cluster, node.config.address, 8098) == {"web.1", "web.2", "web.3"}
    assert spread(cluster, node.config.address, 8098) == {"web.1", "web.2", "web.3"}


def test_an_early_udp_flow_is_served_once_the_service_exists(cluster: Cluster) -> None:
    """A client that kept sending to a published port is served once the service is there."""
    udp = PublishedPort(PORT, 8077, protocol=PortProtocol.UDP)
    address = cluster.nodes[1].config.address
    sender = cluster.lab.switch_popen(
        [sys.executable, "-c", DATAGRAMS, address, "8077"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert say(sender) == "ConnectionRefusedError"
        web_on_each_node(cluster, udp)
        wait_for(lambda: say(sender) in cluster.boxes, "it is answered", deadline_s=10)
    finally:
        sender.kill()
        sender.communicate()


def test_a_port_with_host_ip_answers_only_on_that_address(cluster: Cluster) -> None:
    """A port published on one address of the node answers there alone."""
    node = cluster.nodes[0]
    local = replace(published(8066), host_ip="127.0.0.1")
    web_on_each_node(cluster, local)
    tries: list[Try] = [("tcp", "127.0.0.1", 8066, 0), ("tcp", node.config.address, 8066, 0)]
    done = node.host.exec([sys.executable, "-c", CLIENT, "5"], stdin_text=json.dumps(tries))
    answered, refused = json.loads(done.stdout)
    assert answered[0] in cluster.boxes
    assert refused == "ConnectionRefusedError"
