"""A project takes over the volume that `docker compose` has left on one node."""

from __future__ import annotations

from typing import Final

import pytest

from tests.e2e.cluster import Cluster

COMPOSE: Final = """
name: heir
services:
  db:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    volumes: ["data:/pg"]
    deploy: {update_config: {monitor: 0s}}
volumes: {data: {}}
"""


@pytest.mark.timeout(300)
def test_an_adopted_volume_waits_for_its_old_container_and_survives_down(cluster: Cluster) -> None:
    """Only its files show that it has a database. It is moved before the removal."""
    host = cluster.lab.host(2)
    run = ["docker", "run", "-d", "--name", "old-db", "-v", "heir_data:/pg", "dray-test/busybox:1"]
    host.exec([*run, "sleep", "1d"])
    try:
        host.exec(["docker", "exec", "old-db", "touch", "/pg/PG_VERSION"])
        cluster.up(COMPOSE, "--detach")
        cluster.wait(lambda: "old-db" in str(cluster.tasks("heir", "db")), "the task waits")
    finally:
        host.exec(["docker", "rm", "-f", "old-db"])
    cluster.wait(lambda: cluster.tasks("heir", "db")[0]["state"] == "running", "the task runs")
    [volume] = cluster.json("volume", "ls", "-p", "heir")
    assert (volume["key"], volume["node"]) == ("data", "host2")
    cluster.dray("stop", "heir/db")
    cluster.dray("volume", "move", "heir/data", "host1")
    host = cluster.lab.host(1)
    cluster.dray("down", "-p", "heir", "--volumes", "--timeout", "60s")
    host.exec(["docker", "volume", "rm", "heir_data"])
    listing = ["docker", "volume", "ls", "-qf", "name=heir_"]
    cluster.wait(
        lambda: not any(host.exec(listing).stdout for host in cluster.lab.hosts),
        "its labels and the marker on the old node are gone too",
    )


@pytest.mark.timeout(300)
def test_composes_container_is_killed_if_it_starts_on_a_tasks_files(cluster: Cluster) -> None:
    """The project was not imported, and its program is not a known database."""
    cluster.up(COMPOSE.replace("heir", "twin"))
    [task] = cluster.tasks("twin", "db")
    host = next(host for host in cluster.lab.hosts if host.name == task["node"])
    labels = ("project=twin", "service=db", "oneoff=False")
    run = ["docker", "run", "-d", "--name", "second", "-v", "twin_data:/pg"]
    run += [f"--label=com.docker.compose.{label}" for label in labels]
    try:
        host.exec([*run, "dray-test/busybox:1", "sleep", "1d"])
        assert host.exec(["docker", "wait", "second"]).stdout.strip() == "137"
    finally:
        host.exec(["docker", "rm", "-f", "second"])
    assert [each["state"] for each in cluster.tasks("twin", "db")] == ["running"]
