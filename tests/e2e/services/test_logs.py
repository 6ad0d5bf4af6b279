"""Logs are rotated, outlive their containers and the daemon, and can be searched."""

from __future__ import annotations

from typing import Final

import pytest

from tests.e2e.cluster import Cluster

COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/busybox:1
    command:
      - sh
      - -c
      - trap 'echo last words of {release}; exit' TERM; echo {release} starts; sleep 1d & wait
    deploy:
      placement: {{constraints: [node.hostname == {node}]}}
      update_config: {{monitor: 0s}}
"""
NOISY: Final = """
name: noisy
services:
  count:
    image: dray-test/busybox:1
    command: [sh, -c, "seq 2000; sleep 1d"]
    stop_grace_period: 0s
    logging: {options: {max-size: 10k, max-file: "2"}}
"""


@pytest.mark.timeout(300)
def test_logs_of_the_first_release_survive_three_deploys(cluster: Cluster) -> None:
    """Also on a node that has no task of the service any more, after its daemon restarted."""
    first, second = cluster.lab.hosts

    def logs(*flags: str) -> list[str]:
        return cluster.dray("logs", "--no-log-prefix", *flags, "shop/web").splitlines()

    for release, host in enumerate((first, second, second, second), start=1):
        cluster.up(COMPOSE.format(release=f"v{release}", node=host.name))
    cluster.wait(
        lambda: len(second.containers("dray.cluster-id", with_ended=True)) == 1,
        "old containers are removed",
    )
    assert not first.containers("dray.cluster-id", with_ended=True)
    (container,) = second.containers()
    assert container.attrs["HostConfig"]["LogConfig"]["Config"]["max-size"] == "10m"
    cluster.start_node(first)
    expected = ["v1 starts", "last words of v1"]
    cluster.wait(lambda: logs("--revision", "1") == expected, "the restarted daemon responds")
    cluster.wait_ready(2)
    assert logs("--grep", "^last .* v[12]$") == ["last words of v1", "last words of v2"]
    assert logs("--previous") == ["v3 starts", "last words of v3"]
    assert logs()[::2] == [f"v{release} starts" for release in range(1, 5)]

    cluster.dray("down", "-p", "shop")
    cluster.up(COMPOSE.format(release="new", node=first.name))
    cluster.wait(lambda: logs() == ["new starts"], "only the new project's lines are shown")


@pytest.mark.timeout(300)
def test_logs_warns_of_lines_lost_to_rotation(cluster: Cluster) -> None:
    """The file's own limits apply."""
    cluster.up(NOISY)
    cluster.wait(lambda: "2000" in cluster.dray("logs", "-n", "1", "noisy/count"), "it has counted")
    status, out, err = cluster.try_dray("logs", "--since", "1h", "--no-log-prefix", "noisy/count")
    assert (status, out.splitlines()[-1]) == (0, "2000")
    assert len(out.splitlines()) < 1000
    assert "lines of noisy/count.1 before" in err
