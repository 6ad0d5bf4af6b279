"""An address list holds on every node, over IPv4 and IPv6, directly and behind HAProxy."""

from __future__ import annotations

import contextlib

import pytest

from tests.e2e.cluster import Failed
from tests.e2e.secure_cluster import joined_cluster_on
from tests.lab import upstream
from tests.upstream.closed_site import (
    add_switch_address,
    build_compose,
    enable_proxies,
    fetch_statuses,
    keep_knocking,
)

FRIEND6, STRANGER6, BALANCER6 = "2001:db8::a:1", "2001:db8::b:1", "2001:db8::a:9"
FRONT = """
listen front{port}
    bind :::{port} v4v6
    mode http
    option forwardfor
    timeout connect 5s
    timeout client 20s
    timeout server 20s
    server node {node}:80 source {source}
"""


@contextlib.contextmanager
def run_balancer(lab, sources_by_node):
    """Run HAProxy on the switch; yield its ports, one for each address of a node."""
    ports, path = range(8001, 8001 + len(sources_by_node)), lab.directory / "haproxy.cfg"
    fronts = zip(ports, sources_by_node.items(), strict=True)
    path.write_text("".join(FRONT.format(port=p, node=n, source=s) for p, (n, s) in fronts))
    process = lab.switch_popen(["haproxy", "-db", "-f", path])
    try:
        yield ports
    finally:
        process.terminate()
        process.wait(30)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", ["debian", "caddy-2.11"])
def test_only_listed_clients_pass(lab_factory, release):
    """No stranger passes during updates or a proxy's restart, and closing restarts nothing."""
    program = "caddy" if release == "debian" else str(upstream.build(release) / "caddy")
    lab = lab_factory(2)
    friend, stranger, balancer = (add_switch_address(lab, number) for number in (201, 209, 202))
    for address in (FRIEND6, STRANGER6, BALANCER6):
        lab.switch_exec(["ip", "address", "add", f"{address}/64", "dev", "br0", "nodad"])
    for host in lab.hosts:
        host.exec(["ip", "address", "add", f"2001:db8::{host.index}/64", "dev", "eth0", "nodad"])
    nodes = [host.address for host in lab.hosts]
    nodes6 = [f"[2001:db8::{host.index}]" for host in lab.hosts]
    allow = (f"{friend.rpartition('.')[0]}.200/30", "2001:db8::a:0/112")  # also the balancer
    sources = dict.fromkeys(nodes, balancer) | dict.fromkeys(nodes6, f"[{BALANCER6}]:0")

    with joined_cluster_on(lab, 1) as cluster, run_balancer(lab, sources) as ports:

        def list_containers():
            return {container.id for host in lab.hosts for container in host.containers()}

        def check_clients():
            fronts = [f"{balancer}:{port}" for port in ports]
            fronts6 = [f"[{BALANCER6}]:{port}" for port in ports]
            for listed, other, addresses in (
                (friend, stranger, nodes + fronts),
                (FRIEND6, STRANGER6, nodes6 + fronts6),
            ):
                assert fetch_statuses(lab, listed, addresses) == [200] * 6
                assert fetch_statuses(lab, other, addresses, forwarded_for=listed) == [403] * 6
                assert fetch_statuses(lab, other, addresses, "/") == [200] * 6
            assert fetch_statuses(lab, balancer, nodes, forwarded_for="") == [403, 403]

        enable_proxies(cluster, program, "--trusted-proxies", f"{balancer},{BALANCER6}")
        cluster.up(build_compose())
        assert fetch_statuses(lab, stranger, nodes) == [200, 200]
        before = list_containers()
        cluster.up(build_compose(allow))
        assert list_containers() == before
        with keep_knocking(lab, stranger):
            check_clients()
            cluster.up(build_compose(allow, release=2))
            failing = build_compose(release=3).replace(
                "    deploy:", "    command: [sh, -c, exit 1]\n    deploy:"
            )
            with pytest.raises(Failed, match="rolled back"):  # it would have opened the route
                cluster.up(failing.replace("monitor: 0s", "monitor: 5s"))
            cluster.dray("restart", "dray-ingress/caddy")
            cluster.wait(lambda: fetch_statuses(lab, friend, nodes) == [200, 200], "they serve")
            check_clients()
