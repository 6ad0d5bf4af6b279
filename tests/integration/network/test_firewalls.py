"""Containers reach each other and their names beside the machine's other firewalls.

Those of Docker's newer releases are played here by the rules that they write, so that they are
tried with whatever engine the machine has.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator

import pytest

from tests.integration.network.lab_cluster import CLIENT, PORT, Cluster, Node, kept_cluster
from tests.lab import wait_for

pytestmark = pytest.mark.timeout(300)  # a lab with containers, on a machine that does much else


@pytest.fixture(scope="module")
def cluster(pytestconfig: pytest.Config) -> Iterator[Cluster]:
    """Keep three nodes with a container each, and names."""
    # Networks that engines from 28.2 on make need no accept before these drops: they get none.
    with kept_cluster(pytestconfig, releases=("bookworm",) * 3) as made:
        made.start_web()
        yield made


def iptables(node: Node, *rules: str) -> None:
    """Tell a node's iptables something."""
    node.host.exec(["sh", "-ec", "\n".join(f"iptables {rule}" for rule in rules)])


def test_containers_connect_despite_dockers_bridge_filter(cluster: Cluster) -> None:
    """So does Docker 28.2 and later, for each container of a network that is older than it."""
    drops = {
        node.host.index: [
            f"PREROUTING -d {box.address}/32 ! -i dray0 -j DROP"
            for box in cluster.boxes.values()
            if box.node is node
        ]
        for node in cluster.nodes
    }
    for node in cluster.nodes:
        iptables(node, *(f"-t raw -A {rule}" for rule in drops[node.host.index]))
    try:
        assert cluster.unreached() == []
        for node in cluster.nodes:  # a firewall's reload that takes ours along
            iptables(node, "-t raw -F", *(f"-t raw -A {rule}" for rule in drops[node.host.index]))
        cluster.wait_until_reached()
    finally:
        for node in cluster.nodes:
            iptables(node, *(f"-t raw -D {rule}" for rule in drops[node.host.index]))


def test_a_docker_user_drop_rule_blocks_published_ports_but_not_container_traffic(
    cluster: Cluster,
) -> None:
    """Also for its replica through other nodes, and below the accepts of earlier releases."""
    closed, opened, client = cluster.nodes

    def request(node: Node, timeout_s: float) -> set[str]:
        tries = json.dumps([("tcp", node.config.address, 8080, 100)] * 60)
        command = [sys.executable, "-c", CLIENT, str(timeout_s), ""]
        output = client.host.exec(command, stdin_text=tries).stdout
        return {outcome[0] for outcome in json.loads(output)} & set(cluster.boxes)

    old = [f"-I DOCKER-USER -o {name} -j ACCEPT" for name in ("dray0", "dray-vx")]
    iptables(closed, "-I DOCKER-USER -p tcp -j DROP", *old)
    try:
        wait_for(lambda: not closed.ask("diagnose").steps, "the old rules are gone", deadline_s=40)
        assert request(closed, 1.0) == set()
        elsewhere = {name for name, box in cluster.boxes.items() if box.node is not closed}
        wait_for(lambda: request(opened, 2.0) == elsewhere, "only they answer", deadline_s=40)
        tries = [("tcp", box.address, PORT, 100) for box in cluster.boxes.values()]
        for box in cluster.boxes.values():
            assert {outcome[0] for outcome in box.reach(tries, timeout_s=3.0)} == set(cluster.boxes)
    finally:
        iptables(closed, "-D DOCKER-USER -p tcp -j DROP")


def test_containers_connect_behind_a_default_deny_firewall(cluster: Cluster) -> None:
    """Its firewall lets in what the administrator has opened, and containers' questions."""
    opened = (
        "-A INPUT -p udp --dport 4790 -j ACCEPT",
        "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    )
    for node in cluster.nodes:
        iptables(node, *opened, "-P INPUT DROP")
    try:
        assert cluster.unreached() == []
        assert [node.ask("unreachable_peers") for node in cluster.nodes] == [[], [], []]
        for node in cluster.nodes:
            iptables(node, "-F INPUT", *opened)
        cluster.wait_until_reached()
    finally:
        for node in cluster.nodes:
            iptables(node, "-P INPUT ACCEPT")
