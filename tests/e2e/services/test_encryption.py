"""The encryption of a running cluster's traffic, with wireguard-go."""

from __future__ import annotations

import pytest

from tests.e2e.cluster import Failed, cluster_on
from tests.e2e.traffic_capture import capture, deploy, reaches, traffic
from tests.lab.etcd import EtcdCluster


def list_routes(host):
    """Return the routes of the tunnel's packets."""
    return host.exec(["ip", "route", "show", "table", "7777"]).stdout


def is_merging_segments(host):
    """Return whether the tunnel waits for further segments, as it should above wireguard-go."""
    return host.exec(["cat", "/sys/class/net/dray-vx/gro_flush_timeout"]).stdout.strip() != "0"


def check_faults_send_no_plain_text(cluster, first, second):
    """Without the routing rule and the interface nothing is sent, until a daemon repairs them."""
    cluster.nodes[first.index].kill()
    assert reaches(first, second)
    first.exec(["ip", "rule", "delete", "priority", "77"])
    assert not reaches(first, second)
    first.exec(["sh", "-c", "ip link delete dray-wg0 || ip link delete dray-wg1"])
    cluster.start_node(first)
    cluster.wait(lambda: reaches(first, second), "the tunnel is repaired")


@pytest.mark.timeout(600)
def test_turning_encryption_on_rotating_keys_and_turning_it_off_fails_no_request(
    lab_factory, tmp_path
):
    """On, with a rotation and faults, and off again."""
    lab = lab_factory(2)
    first, second = lab.hosts
    second.exec(["sysctl", "-w", "net.ipv4.conf.all.rp_filter=1"])  # as on RHEL
    with (
        EtcdCluster(1, tmp_path, hosts=[first]) as etcd,
        cluster_on(lab, etcd, [first], lab.hosts) as cluster,
    ):
        with pytest.raises(Failed, match="dray cluster network encrypt"):
            deploy(cluster, is_encrypted=True)
        deploy(cluster)
        cluster.wait(lambda: reaches(first, second), "the containers reach each other")
        with traffic(first, second) as counts:
            with capture(first) as before:
                assert "is encrypted" in cluster.dray("cluster", "network", "encrypt")
            with capture(first) as after:
                key = cluster.json("cluster", "network", "status")["key"]
                cluster.dray("cluster", "network", "rotate-key")
                assert cluster.json("cluster", "network", "status")["key"] > key
        assert counts.keys() == {"requests", "long_lived", "datagrams"}, counts
        assert before["plain"]
        assert after["wireguard"]
        assert not after["plain"]
        assert is_merging_segments(first) == ("tun " in first.exec(["ip", "-d", "link"]).stdout)

        deploy(cluster, is_encrypted=True)
        with pytest.raises(Failed, match="wire_default"):
            cluster.dray("cluster", "network", "encrypt", "--off")
        with capture(first) as during_faults:
            check_faults_send_no_plain_text(cluster, first, second)
        assert not during_faults["plain"]

        deploy(cluster)
        for host in lab.hosts:
            cluster.dray("node", "label", host.name, "zone=rack")
        with traffic(first, second) as counts:
            assert "except inside" in cluster.dray(
                "cluster", "network", "encrypt", "--except-zone", "rack"
            )
            with capture(first) as inside_zone:
                assert reaches(first, second)
        assert counts.keys() == {"requests", "long_lived", "datagrams"}, counts
        assert inside_zone["plain"]
        cluster.dray("node", "label", second.name, "zone=elsewhere")
        cluster.wait(
            lambda: all("throw" not in list_routes(host) for host in lab.hosts),
            "traffic between the zones is encrypted",
        )
        cluster.wait(lambda: reaches(first, second), "the containers reach each other")
        with traffic(first, second) as counts:
            assert "not encrypted" in cluster.dray("cluster", "network", "encrypt", "--off")
        assert counts.keys() == {"requests", "long_lived", "datagrams"}, counts
        assert not is_merging_segments(first)
        left = "ip link; ip rule; nft list tables; ls /var/lib/dray/node/network"
        output = second.exec(["sh", "-c", left]).stdout
        assert not [word for word in ("dray-wg", "7777", "wireguard") if word in output]
