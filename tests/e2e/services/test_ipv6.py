"""Published ports answer on IPv6, and networks with `enable_ipv6` have it."""

from __future__ import annotations

import contextlib
import sys

import pytest

from tests.lab import wait_for

PORTS = """
name: ports
services:
  web:
    image: dray-test/web:1
    environment: {PORT: "0.0.0.0:80"}
    ports: ["8080:80", "[::1]:8081:80", "0.0.0.0:8082:80"]
    deploy: {placement: {constraints: [node.hostname == host1]}, update_config: {monitor: 0s}}
"""
NETWORKS = """
name: six
x-web: &web
  image: dray-test/web:1
  deploy: {placement: {constraints: [node.hostname == host1]}, update_config: {monitor: 0s}}
services:
  client: {<<: *web, networks: [front, old]}
  near: {<<: *web, networks: [front]}
  stranger: {<<: *web, networks: [closed]}
  legacy: {<<: *web, networks: [old]}
  far:
    <<: *web
    networks: [front]
    deploy: {placement: {constraints: [node.hostname == host2]}, update_config: {monitor: 0s}}
networks:
  front: {enable_ipv6: true}
  closed: {enable_ipv6: true, internal: true}
  old: {}
"""
# Prints the page, or the kind of error.
FETCH = """
import socket, sys
try:
    with socket.create_connection((sys.argv[1], int(sys.argv[2])), 5) as connection:
        connection.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
        print(connection.makefile().read().split()[-1])
except OSError as error:
    print(type(error).__name__)
"""
REFUSED = "ConnectionRefusedError"


def uplink_address(host):
    """Return a host's IPv6 address in the lab."""
    return f"2001:db8::{host.index}"


@contextlib.contextmanager
def uplink_addresses(hosts):
    """Give the hosts their IPv6 addresses for a while."""

    def change(verb, *flags):
        for host in hosts:
            address = f"{uplink_address(host)}/64"
            host.exec(["ip", "address", verb, address, "dev", "eth0", *flags])

    change("add", "nodad")
    try:
        yield
    finally:
        change("delete")


def fetch(host, address, port=80, *, pid=0):
    """Return a page, fetched from a host or from the container with `pid`."""
    enter = ["nsenter", f"--net=/proc/{pid}/ns/net"] if pid else []
    command = [*enter, sys.executable, "-I", "-S", "-c", FETCH, address, str(port)]
    return host.exec(command).stdout.strip()


def wait_for_page(expected, host, address, port=80, *, pid=0):
    """Wait until `fetch` returns the expected text."""
    wait_for(
        lambda: fetch(host, address, port, pid=pid) == expected,
        f"[{address}]:{port} gives {expected}",
        deadline_s=60,
    )


@pytest.mark.timeout(300)
def test_published_ports_answer_on_ipv6(cluster):
    """They reach a program that listens on IPv4 only, also without the daemon."""
    first, second = cluster.lab.hosts
    with uplink_addresses(cluster.lab.hosts):
        cluster.up(PORTS)
        outside = (first, uplink_address(second))
        wait_for_page("web-1", *outside, 8080)
        wait_for_page("web-1", second, "::1", 8081)
        assert [fetch(*outside, 8081), fetch(*outside, 8082)] == [REFUSED, REFUSED]
        assert fetch(second, "127.0.0.1", 8081) == REFUSED

        cluster.nodes[second.index].kill()
        try:
            assert fetch(*outside, 8080) == "web-1"
        finally:
            cluster.start_node(second)
        try:
            assert cluster.dray("cluster", "network", "ipv6", "off") == "IPv6 is off\n"
            wait_for_page(REFUSED, *outside, 8080)
            assert fetch(first, second.address, 8080) == "web-1"
        finally:
            cluster.dray("cluster", "network", "ipv6", "on")
        wait_for_page("web-1", *outside, 8080)


@pytest.mark.timeout(300)
def test_containers_reach_network_peers_and_the_internet_over_ipv6(cluster):
    """They find and reach those that share a network, and the outside unless it is internal."""
    first, second = cluster.lab.hosts
    with uplink_addresses(cluster.lab.hosts):
        cluster.up(NETWORKS)
        pids, addresses = {}, {}
        for host in cluster.lab.hosts:
            for container in host.containers():
                name = container.attrs["Config"]["Hostname"].partition("-")[0]
                pids[name] = container.attrs["State"]["Pid"]
                words = container.exec_run("ip -6 address show scope global").output.split()
                addresses[name] = next((w.decode()[:-4] for w in words if b"/128" in w), "")

        def run(service, *command):
            enter = ["nsenter", f"--target={pids[service]}", "--net", "--mount", "--root"]
            return first.exec([*enter, *command], check=False, timeout_s=30)

        assert addresses["legacy"] == ""
        for name in ("near", "far"):
            wait_for_page(f"{name}-1", first, addresses[name], pid=pids["client"])
            wait_for_page(REFUSED, first, addresses[name], pid=pids["stranger"])
        cluster.wait(
            lambda: addresses["far"] in run("client", "/bin/nslookup", "far").stdout, "AAAA"
        )
        assert addresses["client"] not in run("legacy", "/bin/nslookup", "client").stdout
        # More than the tunnel's MTU.
        assert not run("client", "/bin/ping", "-w20", "-c1", "-s3000", addresses["far"]).returncode
        for own in ("::1", addresses["client"]):
            assert not run("client", "/bin/ping", "-w20", "-c1", own).returncode
        assert not run("client", "/bin/ping", "-w20", "-c1", uplink_address(second)).returncode
        assert run("stranger", "/bin/ping", "-W1", "-c1", uplink_address(second)).returncode
        assert first.exec(["cat", "/proc/sys/net/ipv6/conf/eth0/accept_ra"]).stdout == "2\n"
