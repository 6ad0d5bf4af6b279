"""A real cluster of each earlier commit opens whole after a stopped upgrade."""

from __future__ import annotations

import pytest

from dray.cli.base.exit_status import ExitCode
from tests.compatibility.mixed_cluster import EARLIER, list_running
from tests.compatibility.sample_project import SHOP
from tests.compatibility.upgraded_site import deploy_site

pytestmark = pytest.mark.timeout(600)


def list_objects(cluster):
    """Return what the listings of every commit have."""
    tasks = [task for name in ("web", "data", "everywhere") for task in cluster.tasks("shop", name)]
    return {
        "projects": sorted(project["name"] for project in cluster.json("ls")),
        "nodes": sorted((node["name"], node["id"]) for node in cluster.json("node", "ls")),
        "tasks": sorted((task["service"], task["node"], task["state"]) for task in tasks),
        "revisions": [row["revision"] for row in cluster.json("history", "-p", "shop", "web")],
    }


def crash_proxy(cluster):
    """Kill the site's proxy, and wait until it runs again."""
    (proxy,) = (item for item in cluster.lab.host(1).containers() if "proxy" in item.name)
    before = list_running(cluster.lab)
    cluster.lab.host(1).crash(proxy)
    cluster.wait(lambda: list_running(cluster.lab).items() - before.items(), "it starts again")


@pytest.mark.parametrize("commit", EARLIER)
def test_a_cluster_opens_whole_and_keeps_its_containers(commit, lab_factory, tmp_path):
    """An unchanged `up` replaces nothing, and a revert brings back a file from before."""
    with deploy_site(commit, lab_factory, tmp_path, hosts=2) as site:
        cluster, lab = site.cluster, site.cluster.lab
        cluster.start_node(lab.host(2))
        cluster.wait_ready(2)
        cluster.up(SHOP, "--timeout", "90s")
        before, objects = list_running(lab), list_objects(cluster)
        assert len(before) == 8

        cluster.upgrade_stopped()
        cluster.wait(lambda: cluster.json("explain", "shop/web")["is_converged"], "web converges")
        site.check_up_replaces_nothing(before)
        assert cluster.up(SHOP, "--timeout", "90s").count("unchanged") == 3  # not the job
        assert list_objects(cluster) == objects
        assert list_running(lab) == before
        assert cluster.dray("exec", "shop/data", "cat", "/data/starts").count("\n") == 1

        crash_proxy(cluster)
        assert list_running(lab).keys() == before.keys()
        (site.checkout / "settings.ini").write_text("edited")
        assert site.try_up()[0] == 0
        assert cluster.dray("exec", "site/app", "cat", "/settings") == "edited"
        cluster.dray("revert", "site/app")
        assert cluster.dray("exec", "site/app", "cat", "/settings") == "good"
        cluster.dray("down", "-p", "shop", "--timeout", "60s")
        assert len(list_running(lab)) == 2


def test_an_upgrade_keeps_the_earlier_file_of_a_rolled_back_service(lab_factory, tmp_path):
    """That commit named no files in revisions; only its project's record has that content."""
    with deploy_site("df158fcf", lab_factory, tmp_path) as site:
        cluster = site.cluster
        (site.checkout / "proxy.conf").write_text("typo")
        assert site.try_up()[0] == ExitCode.ROLLED_BACK
        cluster.upgrade_stopped()
        crash_proxy(cluster)
        before = list_running(cluster.lab)
        (site.checkout / "proxy.conf").write_text("good")
        site.check_up_replaces_nothing(before)
        assert cluster.dray("exec", "site/proxy", "cat", "/etc/proxy.conf") == "good"
