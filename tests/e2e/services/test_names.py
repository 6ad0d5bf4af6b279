"""Containers find the names of services on every node, also while its daemon is away."""

from __future__ import annotations

import os
import signal
from collections import Counter
from typing import Final

import pytest

from dray.daemon.tasks import SHUTDOWN_GRACE_PERIOD_S
from tests.e2e.cluster import Cluster
from tests.lab import Host

# Each line: whether both a service's own address and those of its replicas are found.
ASKS: Final = (
    "while :; do for name in web tasks.web; do "
    "if nslookup -type=a $$name.shop.dray.internal. >/tmp/told; then echo found; "
    "else echo missing $$name $$(cat /tmp/told); fi; done; sleep 0.02; done"
)
COMPOSE: Final = f"""
name: shop
services:
  web:
    image: dray-test/busybox:1
    command: ["sleep", "1d"]
    stop_grace_period: 0s
    deploy: {{replicas: 2}}
  asker:
    image: dray-test/busybox:1
    command: ["sh", "-c", "{ASKS}"]
    stop_grace_period: 0s
    deploy: {{mode: global}}
"""
STACK: Final = """
name: blog
services:
  guest:
    image: dray-test/busybox:1
    command: ["sleep", "1d"]
    stop_grace_period: 0s
    networks: [shop_default]
    deploy: {mode: global}
networks:
  shop_default: {external: true}
"""
MORE: Final = 20


def told(host: Host) -> Counter[str]:
    """Return what the asking container of a host has said, and how often."""
    (container,) = host.containers("dray.service=asker")
    lines: list[str] = container.logs().decode().splitlines()
    return Counter(lines)


@pytest.mark.timeout(300)
def test_names_resolve_while_the_daemon_is_down(cluster: Cluster) -> None:
    """A killed daemon, then a stopped one: no name is missing at any moment."""
    second = cluster.lab.host(2)
    cluster.up(COMPOSE, "--timeout", "60s")
    _more(cluster, second)
    _another_stack(cluster)
    before = told(second)  # what it asked before its names were known is not the question
    for end in (signal.SIGKILL, signal.SIGTERM):
        node = cluster.nodes[second.index]
        os.kill(node.pid, end)
        node.wait(SHUTDOWN_GRACE_PERIOD_S)
        _more(cluster, second)
        count = _servers(cluster, second)
        cluster.start_node(second)
        _new_server(cluster, second, count)
        cluster.wait_ready(2)
        _more(cluster, second)
    found = told(second) - before
    assert set(found) == {"found"}, found


def _another_stack(cluster: Cluster) -> None:
    """It joins a network by its full name, and finds a service by each name that Swarm has."""
    cluster.up(STACK, "--timeout", "60s")
    web = {task["address"] for task in cluster.tasks("shop", "web")}
    for host in cluster.lab.hosts:
        (guest,) = host.containers("dray.service=guest")
        code, said = guest.exec_run(["nslookup", "-type=a", "tasks.shop_web"])
        assert code == 0, said
        assert all(address in str(said) for address in web), said
        for name in ("web", "shop_web", "tasks.web"):
            code, said = guest.exec_run(["ping", "-c", "1", "-W", "2", name])
            assert "bad address" not in str(said), (name, said)


def _more(cluster: Cluster, host: Host) -> None:
    """Wait until a container has found some more names."""
    count = told(host)["found"]
    cluster.wait(lambda: told(host)["found"] > count + MORE, "names are found")


def _new_server(cluster: Cluster, host: Host, count: int) -> None:
    cluster.wait(lambda: _servers(cluster, host) > count, "the new daemon answers names")


def _servers(cluster: Cluster, host: Host) -> int:
    """Return how many name servers of a host have begun to answer."""
    return cluster.log(host, "node").count("DNS server ready")
