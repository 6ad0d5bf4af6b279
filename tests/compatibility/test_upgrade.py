"""The previous main works beside this commit; older daemons need a stopped upgrade."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from dray.cli.base.exit_status import ExitCode
from tests.compatibility.mixed_cluster import PREVIOUS, list_running, run_commit
from tests.compatibility.sample_project import SHOP
from tests.compatibility.upgraded_site import deploy_site
from tests.lab.fixtures import LabFactory

# Each release of it makes every node replace a container.
_PROBE: Final = """
name: probe
services:
  app:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    environment: {RELEASE: "%s"}
    stop_grace_period: 0s
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 0s}}
"""


@pytest.mark.timeout(600)
def test_the_previous_main_is_upgraded_and_rolled_back_node_by_node(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """No container restarts, and both commands deploy under a leader of either commit."""
    lab = lab_factory(3)
    first, second, worker = lab.hosts
    with run_commit(PREVIOUS, lab, tmp_path) as cluster:
        old, new = cluster.earlier, {}

        def switch(host, programs, leader):
            before = list_running(lab)
            cluster.switch(programs, host)
            cluster.wait(
                lambda: cluster.json("explain", "shop/web")["is_converged"], "web converges"
            )
            status = cluster.json("status")
            assert status["leader"]["address"] == cluster.api([leader])
            assert list_running(lab) == before, f"after the switch of {host.name}"

        def deploy(programs, release):
            cluster.programs = programs
            assert cluster.up(SHOP).count("unchanged") >= 3  # a new scheduler repeats the job
            cluster.up(_PROBE % release)
            for host in lab.hosts:
                (probe,) = host.containers("dray.project=probe")
                assert f"RELEASE={release}" in probe.attrs["Config"]["Env"]
            assert shop.items() <= list_running(lab).items()

        cluster.start_scheduler(second)
        cluster.up(SHOP, "--timeout", "90s", limit_s=120)
        shop = list_running(lab)
        assert len(shop) == 7

        switch(second, new, leader=first)
        deploy(new, "new command, old leader")
        switch(first, new, leader=second)
        deploy(old, "old command, new leader")
        switch(worker, new, leader=second)

        switch(first, old, leader=second)
        deploy(new, "new command, new leader")
        switch(second, old, leader=first)
        deploy(old, "old command, old leader")
        switch(worker, old, leader=first)
        assert cluster.dray("exec", "shop/data", "cat", "/data/starts").count("\n") == 1


@pytest.mark.timeout(600)
def test_older_daemons_are_refused_until_the_stopped_upgrade(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """Each refusal names the way, and the containers run throughout."""
    with deploy_site("df158fcf", lab_factory, tmp_path, hosts=2) as site:
        cluster, lab = site.cluster, site.cluster.lab
        old, new = lab.hosts
        before = list_running(lab)
        assert len(before) == 2

        def wait_for_refusal(read, peer):
            refusal = f"{peer} is more than one release of dray behind"
            cluster.wait(lambda: refusal in read(), refusal)
            assert "stop its daemons, install this release, and start them again" in read()
            assert list_running(lab) == before

        def list_projects(host):
            status, _, errors = cluster.try_dray("ls", "--host", cluster.api([host]))
            assert status == ExitCode.REFUSED
            return errors

        cluster.programs = {}
        address = cluster.api([old])
        wait_for_refusal(lambda: list_projects(old), f"the scheduler at {address}")
        cluster.start_node(new)
        cluster.start_scheduler(new)
        wait_for_refusal(lambda: cluster.log(new, "node"), f"the leader at {address}")
        wait_for_refusal(lambda: list_projects(new), f"the leader at {address}")

        cluster.nodes.pop(new.index).end()  # or the refused node's tasks could fail over to it
        cluster.schedulers.pop(old.index).end()
        cluster.programs = cluster.earlier
        cluster.start_node(old)  # it knew only the old scheduler's address
        cluster.programs = {}
        wait_for_refusal(lambda: cluster.log(old, "node"), "node host1")
        wait_for_refusal(lambda: cluster.try_dray("status")[1], "node host1")

        cluster.upgrade_stopped()
        assert [project["name"] for project in cluster.json("ls")] == ["site"]
        site.check_up_replaces_nothing(before)
