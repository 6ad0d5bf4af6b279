"""A plugin's volume keeps its service on its node, unless the driver's scope is global."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import cluster_on
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory
from tests.lab.volume_plugin import serve_volume_plugin

COMPOSE: Final = """
name: plugged
x-app: &app
  image: dray-test/busybox:1
  restart: always
  command: [sleep, 1d]
  stop_grace_period: 0s
  deploy: {update_config: {monitor: 0s}}
services:
  old: {<<: *app, volumes: ["old:/data"]}
  new: {<<: *app, volumes: ["new:/data"], scale: 2}
  shared: {<<: *app, volumes: ["shared:/data"]}
volumes:
  old: {driver: disk}
  new: {driver: disk}
  shared: {driver: share}
"""


@pytest.mark.timeout(300)
def test_a_drain_moves_only_the_service_with_a_global_volume(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """It has its own hosts, since an engine waits for a plugin that it has once used."""
    lab = lab_factory(2)
    with (
        serve_volume_plugin(lab.hosts[:1], "disk", "local"),
        serve_volume_plugin(lab.hosts[1:], "disk", "local"),
        serve_volume_plugin(lab.hosts, "share", "global"),
        EtcdCluster(1, tmp_path, hosts=lab.hosts[:1]) as etcd,
        cluster_on(lab, etcd, lab.hosts[:1], lab.hosts) as cluster,
    ):

        def list_nodes(service: str) -> set[str]:
            return {t["node"] for t in cluster.tasks("plugged", service) if t["state"] == "running"}

        lab.host(2).exec(["docker", "volume", "create", "--driver", "disk", "plugged_old"])
        cluster.up(COMPOSE)
        assert list_nodes("old") == {"host2"}
        [home] = list_nodes("new")
        for node, other in (("host2", "host1"), ("host1", "host2")):
            cluster.dray("node", "drain", node)
            cluster.wait(lambda other=other: list_nodes("shared") == {other}, "the share moves")
            assert (list_nodes("old"), list_nodes("new")) == ({"host2"}, {home})
            cluster.dray("node", "activate", node)
        cluster.dray("down", "-p", "plugged", "--volumes", "--timeout", "60s")
