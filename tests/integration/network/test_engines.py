"""Containers of hosts with different engines and tools reach each other, in every way.

With the engines of Debian's releases. What later ones do is played in test_network_firewalls.py.
"""

from __future__ import annotations

import pytest

from tests.integration.network.lab_cluster import Cluster, Node, cluster_of
from tests.lab.fixtures import LabFactory

pytestmark = pytest.mark.timeout(400)  # three engines, on a machine that does much else

# What the package's own script does when it is installed.
UFW_SETTINGS = "cd /usr/share/ufw && cp -n iptables/*.rules *.init ufw.conf /etc/ufw/"


def shell(node: Node, command: str) -> None:
    """Run a line of shell on a node."""
    node.host.exec(["sh", "-ec", command])


def test_containers_connect_across_engine_generations(lab_factory: LabFactory) -> None:
    """With ufw on and reloaded, engines restarted, and one upgraded below its containers."""
    lab = lab_factory(3, releases=("bookworm", "trixie", "sid"), engines=({}, {}, CONTAINERD))
    with cluster_of(lab) as cluster:
        cluster.start_web()
        for node in cluster.nodes:
            shell(node, f"{UFW_SETTINGS}; ufw allow 4790/udp; ufw --force enable")
        cluster.wait_until_reached()
        assert [node.ask("doctor", node.config) for node in cluster.nodes] == [NOTHING] * 3
        for node in cluster.nodes:
            shell(node, "ufw reload")
        cluster.wait_until_reached()
        for node in cluster.nodes:
            node.host.stop_engine()
            node.host.start_engine()
        cluster.wait_until_reached()
        upgraded = cluster.nodes[0]
        upgrade(cluster, upgraded)
        cluster.wait_until_reached()
        (box,) = [box for box in cluster.boxes.values() if box.node is upgraded]
        upgraded.host.exec(["nft", "-f", "-"], stdin_text=DOCKER_TABLE % box.address)
        cluster.wait_until_reached()
        shell(cluster.nodes[1], "ufw delete allow 4790/udp")
        said = cluster.nodes[0].ask("doctor", cluster.nodes[0].config)
        assert any("open UDP port 4790" in line and "ufw allow 4790/udp" in line for line in said)


# How Docker 29 keeps images if nobody says otherwise.
CONTAINERD: dict[str, object] = {
    "features": {"containerd-snapshotter": True},
    "storage-driver": "overlayfs",
}
NOTHING = ["no problems found"]

# What Docker 29 writes with its nftables backend, for a network that an earlier engine has made.
DOCKER_TABLE = """
table ip docker-bridges {
    map filter-forward-in-jumps {
        type ifname : verdict
        elements = { "dray0" : jump filter-forward-in__dray0 }
    }
    chain filter-FORWARD {
        type filter hook forward priority filter; policy accept;
        oifname vmap @filter-forward-in-jumps
    }
    chain raw-PREROUTING {
        type filter hook prerouting priority raw; policy accept;
        ip daddr %s iifname != "dray0" counter drop comment "DROP DIRECT ACCESS"
    }
    chain filter-forward-in__dray0 {
        ct state established,related counter accept
        iifname "dray0" counter accept comment "ICC"
        counter drop comment "UNPUBLISHED PORT DROP"
    }
}
"""


def upgrade(cluster: Cluster, node: Node) -> None:
    """Bring a node to the newest release, with a daemon of its Python."""
    node.stop()
    node.host.upgrade("sid")
    node.start()
    node.ask("ensure", node.config)
    node.ask("serve_names", node.config)
    cluster.tell()
