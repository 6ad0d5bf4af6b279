"""Containers that dray does not run join the networks of projects."""

from __future__ import annotations

import os
import signal
from typing import Final

from dray.daemon.tasks import SHUTDOWN_GRACE_PERIOD_S
from tests.e2e.cluster import Cluster

COMPOSE: Final = """
name: shop
x-remote: &remote
  image: dray-test/web:1
  deploy: {placement: {constraints: [node.hostname == host1]}}
services:
  web: *remote
  db: {<<: *remote, networks: [back]}
networks:
  back: {internal: true}
"""
FETCH: Final = ("timeout", "10", "wget", "-q", "-O", "-")


def test_a_plain_container_reaches_one_network_and_is_reached(cluster: Cluster) -> None:
    """Also after a prune and a restart of the daemon; `down` removes the networks."""
    first, second = cluster.lab.hosts

    def run_job(network: str, target: str) -> int:
        job = ("docker", "run", "--rm", "--network", network, "dray-test/busybox:1")
        return second.exec([*job, *FETCH, f"http://{target}/"], check=False).returncode

    def list_networks() -> list[str]:
        return second.exec(["docker", "network", "ls", "-qf", "driver=dray"]).stdout.split()

    cluster.up(COMPOSE, "--timeout", "60s")
    assert run_job("shop_default", "web") == 0
    assert run_job("shop_default", cluster.tasks("shop", "db")[0]["address"]) != 0
    second.exec(["docker", "network", "prune", "-f"])
    assert run_job("shop_back", "db") == 0

    options = ("--name", "job", "--hostname", "me", "--network", "shop_default")
    second.exec(["docker", "run", "-d", *options, "--network-alias", "tool", "dray-test/web:1"])
    try:
        (web,) = first.containers("dray.service=web")
        cluster.wait(lambda: web.exec_run([*FETCH, "http://tool/"])[1] == b"me\n", "it is reached")
        os.kill(cluster.nodes[second.index].pid, signal.SIGKILL)
        cluster.nodes[second.index].wait(SHUTDOWN_GRACE_PERIOD_S)
        second.exec(["docker", "exec", "job", *FETCH, "http://web/"])
        cluster.start_node(second)
        second.exec(["docker", "network", "connect", "shop_back", "job"])
        second.exec(["docker", "exec", "job", *FETCH, "http://db/"])
        assert web.exec_run([*FETCH, "http://job/"])[1] == b"me\n"
    finally:
        second.exec(["docker", "rm", "-f", "job"])
    cluster.dray("down", "-p", "shop", "--timeout", "60s")
    cluster.wait(lambda: not list_networks(), "the networks are gone")
