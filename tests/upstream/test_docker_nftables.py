"""A running host is switched to Docker's nftables backend and back."""

from __future__ import annotations

import json
import sys

import pytest

from tests.integration.network.lab_cluster import CLIENT, Cluster, cluster_of
from tests.lab import Host, releases, wait_for
from tests.lab.fixtures import LabFactory

pytestmark = pytest.mark.timeout(400)


def switch_backend(host: Host, backend: str) -> None:
    """Restart the engine with another firewall backend; its containers keep running."""
    settings = json.loads(host.exec(["cat", "/etc/docker/daemon.json"]).stdout)
    text = json.dumps(settings | {"firewall-backend": backend})
    host.exec(["tee", "/etc/docker/daemon.json"], stdin_text=text)
    host.stop_engine()
    host.start_engine()
    assert host.docker.info()["FirewallBackend"]["Driver"] == backend


def is_published_port_served(cluster: Cluster) -> bool:
    """Return whether both replicas, and no error, answer requests to the first node's port."""
    server, client = cluster.nodes
    tries = json.dumps([("tcp", server.config.address, 8080, 100)] * 40)
    output = client.host.exec([sys.executable, "-c", CLIENT, "3", ""], stdin_text=tries).stdout
    return {outcome[0] for outcome in json.loads(output)} == set(cluster.boxes)


def test_published_ports_survive_a_firewall_backend_switch(lab_factory: LabFactory) -> None:
    """Docker leaves the policy DROP and its jump to DOCKER-USER, but removes its accept rules."""
    with cluster_of(lab_factory(2, releases=(releases.DOCKER_29,) * 2)) as cluster:
        cluster.start_web()
        node = cluster.nodes[0]
        assert is_published_port_served(cluster)
        for backend in ("nftables", "iptables"):
            switch_backend(node.host, backend)
            wait_for(lambda: is_published_port_served(cluster), "all are served", deadline_s=40)
            cluster.wait_until_reached()


def test_doctor_warns_that_docker_with_nftables_will_not_start_after_a_reboot(
    lab_factory: LabFactory,
) -> None:
    """The nftables backend needs IP forwarding at boot; only API 1.49 reports the backend."""
    with cluster_of(lab_factory(1, releases=(releases.DOCKER_29,))) as cluster:
        cluster.start_web()
        (node,) = cluster.nodes
        switch_backend(node.host, "nftables")
        node.ask("ensure", node.config)
        report = node.ask("doctor", node.config)
        assert any("will not start after the next boot" in line for line in report), report
