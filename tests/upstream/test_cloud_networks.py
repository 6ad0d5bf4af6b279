"""`dray init` and `dray join` on hosts whose networks look like those of cloud providers."""

from __future__ import annotations

import pytest

from tests.e2e.cluster import DRAY
from tests.e2e.hosts import COMMAND_LIMIT_S, TOKEN, machines
from tests.lab import Host
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

pytestmark = pytest.mark.timeout(400)


def run_ip(host: Host, *commands: str) -> None:
    """Change a host's network with `ip`."""
    host.exec(["ip", "-batch", "-"], stdin_text="\n".join(commands) + "\n")


def add_public_interface(host: Host) -> None:
    """Move the default route to an interface with a public address, which leads nowhere."""
    run_ip(
        host,
        "link add public type veth peer name veth-public",
        f"address add 203.0.113.{10 + host.index}/24 dev public",
        "link set veth-public up",
        "link set public up",
        "route replace default via 203.0.113.1",
    )


def run_dray(host: Host, *arguments: str) -> tuple[int, str]:
    """Return a command's exit code and output."""
    done = host.exec(
        [*DRAY, *arguments], timeout_s=COMMAND_LIMIT_S, check=False, environment={"HOME": "/run"}
    )
    return done.returncode, done.stdout + done.stderr


def test_hosts_with_a_public_default_route_join_by_private_address(lab_factory: LabFactory) -> None:
    """`join` takes the address that leads to the manager; `init` points out the private one."""
    lab = lab_factory(2)
    first, second = lab.hosts
    for host in lab.hosts:
        add_public_interface(host)
    with machines(lab) as cluster:
        worker, _ = TOKEN.findall(cluster.dray(first, "init", "--advertise", first.address))
        code, output = run_dray(second, "join", first.address, "--token", worker)
        assert code == 0, output
        addresses = [node["address"] for node in cluster.json(first, "node", "ls")]
        assert addresses == [first.address, second.address]
        assert f"address    {second.address} " in output
        assert f"tunnel     {first.address} responds" in output

        cluster.dray(second, "readdress")
        assert [node["address"] for node in cluster.json(first, "node", "ls")] == addresses

        cluster.dray(second, "leave", "--yes")
        code, output = run_dray(second, "init")
        assert code == 0, output
        assert "address    203.0.113.12 " in output
        assert f"--advertise {second.address}" in output


@pytest.mark.parametrize("cause", ["tunnel", "address"])
def test_join_fails_while_udp_is_blocked_and_succeeds_afterwards(
    lab_factory: LabFactory, cause: str
) -> None:
    """The error names the cause, and the command succeeds once that is fixed."""
    lab = lab_factory(2)
    first, second = lab.hosts
    add_public_interface(second)
    with machines(lab) as cluster:
        worker, _ = TOKEN.findall(cluster.dray(first, "init", "--advertise", first.address))
        join = ("join", first.address, "--token", worker)
        drop = ("INPUT", "-p", "udp", "--dport", "7409:7410", "-j", "DROP")
        first.exec(["iptables", "-I", *drop])
        flags = ("--advertise", "203.0.113.12") if cause == "address" else ()
        code, output = run_dray(second, *join, *flags)
        assert code == 1, output
        assert "has joined" not in output
        assert ("7409 and 7410" if cause == "tunnel" else f"--advertise {second.address}") in output
        wait_for(
            lambda: cluster.json(first, "node", "ls")[1]["condition"] != "ready",
            "the node that could not join takes no tasks",
        )

        first.exec(["iptables", "-D", *drop])
        code, output = run_dray(second, *join)
        assert (code, "has joined" in output) == (0, True), output
        assert cluster.json(first, "node", "ls")[1]["address"] == second.address


def test_nodes_join_across_regions_of_googles_default_network(lab_factory: LabFactory) -> None:
    """A host there has a /32 address and sees no route to other regions, whose nodes can join."""
    lab = lab_factory(2)
    first, second = lab.hosts
    own, other = "10.128.0.2", "10.200.0.2"
    for host, address, neighbour in ((first, own, other), (second, other, own)):
        run_ip(
            host,
            "address flush dev eth0",
            f"address add {address}/32 dev eth0",
            f"route add default via {neighbour} dev eth0 onlink",
        )
    with machines(lab) as cluster:
        code, output = run_dray(second, "init", "--range", "10.192.0.0/11")
        assert (code, f"10.192.0.0/11 for its address {other}" in output) == (1, True), output

        code, output = run_dray(first, "init")
        assert code == 0, output
        cluster.dray(second, "join", own, DRAY_TOKEN=TOKEN.findall(output)[0])
        assert "10.96.0.0/11 for containers, 10.95.0.0/16 for services" in output
