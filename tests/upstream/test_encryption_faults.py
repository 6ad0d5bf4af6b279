"""Changes of the network's encryption under faults. Each abandoned change takes 45 s."""

from __future__ import annotations

import sys

import pytest

from tests.e2e.cluster import Failed
from tests.e2e.secure_cluster import joined_cluster_on
from tests.e2e.traffic_capture import capture, deploy, reaches, traffic

OCCUPY_PORTS = """
import signal, socket
held = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(2)]
for each, port in zip(held, (7409, 7410)):
    each.bind(("", port))
signal.pause()
"""


def drop(host, match):
    """Drop the packets that arrive at a host from the wire and match; none for an empty match."""
    rule = f'iifname "eth0" {match} drop;' if match else ""
    chain = f"chain c {{ type filter hook prerouting priority -500; {rule} }}"
    host.exec(["nft", f"table ip fault; delete table ip fault; table ip fault {{ {chain}; }}"])


def check_failed_tests(cluster, second, third):
    """One abandoned change names a taken port, a later one a path for small packets only."""
    holder = third.popen([sys.executable, "-c", OCCUPY_PORTS])
    try:
        cluster.wait(lambda: ":7410" in third.exec(["ss", "-uln"]).stdout, "the ports are taken")
        with pytest.raises(Failed, match="host3: another program uses WireGuard's UDP port"):
            cluster.dray("cluster", "network", "encrypt")
    finally:
        holder.kill()
        holder.wait(30)
    drop(second, "udp dport 7409-7410 ip length > 1400")
    with pytest.raises(Failed, match=f"packets of 1500 bytes do not reach {second.address}"):
        cluster.dray("cluster", "network", "encrypt")
    drop(second, "")


@pytest.mark.timeout(900)
def test_encryption_changes_survive_node_and_port_faults(lab_factory):
    """Failed tests, a node that is off, a removed node, and the way out of blocked ports."""
    lab = lab_factory(3)
    first, second, third = lab.hosts
    with joined_cluster_on(lab, 1) as cluster:
        deploy(cluster)
        cluster.wait(lambda: reaches(first, second), "the containers reach each other")
        with traffic(first, second) as counts:
            check_failed_tests(cluster, second, third)
            third.power_off()
            cluster.wait(lambda: cluster.conditions()[third.name] == "down", "the node is down")
            cluster.dray("cluster", "network", "encrypt", "--force")
            third.boot()
            cluster.start_node(third)
            cluster.wait(
                lambda: bool(third.containers("dray.project=wire")) and reaches(first, third),
                "the node has caught up",
            )
            cluster.nodes[third.index].kill()  # it keeps its key and its container
            cluster.dray("node", "rm", "--force", third.name)
            show = ["wg", "show", "all", "allowed-ips"]
            cluster.wait(lambda: third.address not in first.exec(show).stdout, "its key is gone")
            assert not reaches(third, first)
        assert counts.keys() == {"requests", "long_lived", "datagrams"}, counts

        with capture(first) as wire:
            drop(second, "udp dport 7409-7410")
            assert not reaches(first, second)
        assert not wire["plain"]
        cluster.dray("cluster", "network", "encrypt", "--off", "--force")
        assert reaches(first, second)
