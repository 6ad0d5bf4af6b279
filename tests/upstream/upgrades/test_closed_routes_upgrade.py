"""No release from before closed routes serves one, as a node or as the leader."""

from __future__ import annotations

import pytest

from tests.compatibility.mixed_cluster import MixedCluster, unpack
from tests.lab.etcd import EtcdCluster
from tests.upstream.closed_site import (
    add_switch_address,
    build_compose,
    enable_proxies,
    fetch_statuses,
    keep_knocking,
)

EARLIER = "df158fcf"


@pytest.mark.timeout(900)
def test_an_earlier_release_never_serves_a_closed_route(lab_factory, tmp_path):
    """The cluster is upgraded, returns to the earlier release by hand, and is upgraded again."""
    lab = lab_factory(2)
    first, second = lab.hosts
    nodes = [first.address, second.address]
    friend, stranger = add_switch_address(lab, 201), add_switch_address(lab, 202)
    closed = tmp_path / "closed.yaml"
    closed.write_text(build_compose([friend]))
    programs = unpack(EARLIER, tmp_path / "programs", (), ("host", "docker_api"))
    with EtcdCluster(1, tmp_path / "etcd", hosts=[first]) as etcd:
        cluster = MixedCluster(lab, etcd, programs, "dray.cli")

        def run_release(environment, start, *hosts):
            cluster.programs = environment
            for host in hosts:
                start(host)
            cluster.programs = {}

        def wait_for_friend(*statuses):
            cluster.wait(lambda: fetch_statuses(lab, friend, nodes) == [*statuses], f"{statuses}")
            assert fetch_statuses(lab, stranger, nodes, "/") == [200, 200]

        def explain_refusal():
            status, out, error = cluster.try_dray("up", "-f", str(closed))
            assert status
            return out + error

        try:
            cluster.init(first)
            cluster.start_scheduler(first)
            cluster.start_node(first)
            cluster.start_node(second)
            cluster.wait_ready(2)
            enable_proxies(cluster, "caddy")
            cluster.up(build_compose())
            assert "allow" in explain_refusal()
            cluster.programs = {}
            assert "upgrade the schedulers" in explain_refusal()
            cluster.start_scheduler(first)
            cluster.start_node(first)
            cluster.wait_ready(2)
            assert "runs an earlier release" in explain_refusal()
            cluster.start_node(second)
            cluster.wait(lambda: not cluster.try_dray("up", "-f", str(closed))[0], "it is closed")

            with keep_knocking(lab, stranger):
                wait_for_friend(200, 200)
                run_release(cluster.earlier, cluster.start_node, second)
                wait_for_friend(200, 401)
                assert "refuses all requests" in explain_refusal()
                run_release(cluster.earlier, cluster.start_scheduler, first)
                wait_for_friend(401, 401)
                cluster.dray("restart", "shop/web")  # the earlier release writes the routes back
                cluster.start_scheduler(first)
                cluster.start_node(second)
                cluster.wait_ready(2)
                assert "nobody" in cluster.dray("ingress", "status")
                wait_for_friend(401, 401)
                cluster.dray("up", "-f", str(closed))
                wait_for_friend(200, 200)
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()
