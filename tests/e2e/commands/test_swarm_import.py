"""A running Docker Swarm moves to dray, with its data, configs and secrets."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.cluster import Cluster, cluster_on
from tests.e2e.request_load import asking
from tests.lab import Host
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory
from tests.lab.swarm import ENGINE, docker, form_swarm

# This kernel may have no IP_VS: so no addresses of services, and ports in mode host.
STACK: Final = """
version: "3.8"
services:
  db:
    image: dray-test/busybox:1
    command: ["sh", "-c", "echo started >> /data/log; exec sleep 1d"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    secrets: [password]
    healthcheck: {test: ["CMD", "true"], interval: 1s}
    deploy: {endpoint_mode: dnsrr, placement: {constraints: ["node.labels.disk == ssd"]}}
  web:
    image: dray-test/web:1
    ports: [{target: 80, published: 8080, mode: host}]
    configs: [{source: motd, target: /www/motd}]
    healthcheck: {test: ["CMD", "wget", "-qO", "/dev/null", "http://127.0.0.1/"], interval: 1s}
    deploy: {replicas: 2, endpoint_mode: dnsrr, placement: {max_replicas_per_node: 1}}
networks: {default: {driver_opts: {encrypted: ""}}}
volumes: {data: {}}
configs: {motd: {file: ./motd}}
secrets: {password: {file: ./password}}
"""
PASSWORD: Final = "pa$$ word\n"


@pytest.mark.timeout(400)
def test_a_stack_migrates_without_a_failed_request(lab_factory: LabFactory, tmp_path: Path) -> None:
    """No request fails, and the database goes on with its data and its password.

    So it does in the Swarm, when dray could not run it.
    """
    lab = lab_factory(3, engine=ENGINE)
    first, second, outside = lab.hosts
    form_swarm([first, second], managers=1)
    docker(first, "node", "update", "--label-add", "disk=ssd", _swarm_id(first, second))
    for name, content in (("stack.yml", STACK), ("motd", "hello"), ("password", PASSWORD)):
        (tmp_path / name).write_text(content)
    with (
        EtcdCluster(1, tmp_path, hosts=[first]) as etcd,
        cluster_on(lab, etcd, [first], [first, second]) as cluster,
    ):
        cluster.dray("cluster", "network", "encrypt")
        docker(first, "stack", "deploy", "-c", str(tmp_path / "stack.yml"), "shop")
        cluster.wait(lambda: len(_running(first)) == 3, "the stack runs in the Swarm")
        engine = ("--docker-host", f"unix://{first.docker_socket}")
        command = ("import", "swarm", *engine, "--folder", str(tmp_path / "files"))
        plan = cluster.json(*command, on=first)
        assert [each["move"] for each in plan["steps"][0][0]["services"]] == ["paused", "beside"]
        assert len(_running(first)) == 3
        docker(first, "node", "update", "--label-add", "disk=ssd", _swarm_id(first, first))
        file = tmp_path / "files/shop/compose.yaml"
        written = file.read_text()
        assert "encrypted" in written
        file.write_text(written.replace("dray-test/busybox:1", "dray-test/none:1"))
        status, _, said = cluster.try_dray(
            *command, "--apply", "--timeout", "20s", on=first, limit_s=120.0
        )
        assert (status, "the Swarm runs shop again" in said) == (4, True), said
        cluster.wait(lambda: len(_running(first)) == 3, "the stack runs in the Swarm again")
        file.write_text(written)
        places = {"web": [f"{host.address}:8080" for host in (first, second)]}
        with asking(outside, places, per_s=20.0) as counted:
            cluster.dray(*command, "--apply", on=first, limit_s=120.0)
        assert counted["web"]["asked"] > counted["web"]["failed"] == 0, counted
        assert not docker(first, "service", "ls", "--quiet")
        _check_db(cluster, second)


def _check_db(cluster: Cluster, host: Host) -> None:
    (task,) = cluster.tasks("shop", "db")
    assert task["node"] == host.name
    (db,) = host.containers("dray.service=db")
    assert db.exec_run(["cat", "/data/log"]).output == b"started\n" * 3
    assert db.exec_run(["cat", "/run/secrets/password"]).output == PASSWORD.encode()


def _swarm_id(manager: Host, host: Host) -> str:
    """Return a host's id in the Swarm."""
    nodes = {each.attrs["Status"]["Addr"]: each.id for each in manager.docker.nodes.list()}
    return str(nodes[host.address])


def _running(manager: Host) -> list[Any]:
    """Return the tasks that run in the Swarm."""
    found = manager.docker.api.tasks({"desired-state": "running"})
    return [task for task in found if task["Status"]["State"] == "running"]
