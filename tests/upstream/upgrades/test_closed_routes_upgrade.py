"""A route of a commit from before closed routes stays open, and can be closed afterwards."""

from __future__ import annotations

import pytest

from tests.compatibility.mixed_cluster import list_running, run_commit
from tests.upstream.closed_site import (
    add_switch_address,
    build_compose,
    enable_proxies,
    fetch_statuses,
)


@pytest.mark.timeout(600)
def test_a_route_survives_the_upgrade_and_can_be_closed(lab_factory, tmp_path):
    """The earlier commit's proxies keep running."""
    lab = lab_factory(2)
    nodes = [host.address for host in lab.hosts]
    friend, stranger = add_switch_address(lab, 201), add_switch_address(lab, 202)
    with run_commit("df158fcf", lab, tmp_path) as cluster:

        def wait_for_status(source, status):
            cluster.wait(lambda: fetch_statuses(lab, source, nodes) == [status] * 2, f"{status}")

        enable_proxies(cluster, "caddy")
        cluster.up(build_compose())
        wait_for_status(stranger, 200)
        before = list_running(lab)
        cluster.upgrade_stopped()
        cluster.up(build_compose())
        wait_for_status(stranger, 200)
        assert list_running(lab) == before

        cluster.up(build_compose([friend]))
        wait_for_status(stranger, 403)
        wait_for_status(friend, 200)
