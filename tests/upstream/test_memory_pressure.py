"""A real kernel kills for memory on a small lab host; this needs cgroup v1."""

from __future__ import annotations

import json

import pytest

from tests.e2e.cluster import cluster_on
from tests.lab.etcd import EtcdCluster

LIMIT = "G=/sys/fs/cgroup/memory/docker; mkdir -p $G; echo 300M >$G/memory.limit_in_bytes"


def _service(megabytes, **keys):
    """Return a service that takes its memory when the file /go exists."""
    script = "until [ -e /go ]; do sleep 0.2; done; busybox mkfifo /p; "
    script += f"exec dd if=/dev/zero bs={megabytes}M 1<>/p"
    options = {"restart": "always", "init": True, "command": ["sh", "-c", script]}
    return {"image": "dray-test/busybox:1", **options, **keys}


@pytest.mark.timeout(400)
def test_oom_kills_spare_the_database_and_the_killed_task_moves(lab_factory, tmp_path):
    """The database is the largest process, and both kinds of kill are told apart."""
    lab = lab_factory(2)
    small = lab.host(1)
    small.exec(["sh", "-ec", LIMIT])
    services = {
        "db": _service(170, volumes=["data:/var/lib/postgresql/data"]),
        "app": _service(150, mem_limit="200m"),
        "limited": _service(50, mem_limit="20m"),
    }
    with (
        EtcdCluster(1, tmp_path, hosts=[small]) as etcd,
        cluster_on(lab, etcd, [small], lab.hosts) as cluster,
    ):

        def wait_for_text(text, *command):
            cluster.wait(
                lambda: text in json.dumps(cluster.json(*command)), text, deadline_s=120, poll_s=2
            )

        cluster.dray("node", "pause", "host2")
        cluster.up(json.dumps({"name": "shop", "services": services, "volumes": {"data": {}}}))
        (database,) = small.containers("dray.service=db")
        for name in ("db", "limited"):
            cluster.dray("exec", f"shop/{name}", "sh", "-c", ": >/go")
        wait_for_text("over its limit", "explain", "shop/limited")
        assert "memory pressure" not in cluster.dray("node", "ls")

        cluster.dray("exec", "shop/app", "sh", "-c", ": >/go")
        wait_for_text("the node was full", "explain", "shop/app")
        wait_for_text("of memory are missing", "status")
        cluster.dray("node", "activate", "host2")
        wait_for_text("placed on host2: it was moved there", "explain", "shop/app")

        def read_score():
            return cluster.dray("exec", "shop/limited", "cat", "/proc/1/oom_score_adj").strip()

        cluster.wait(
            lambda: read_score() == "550",
            "the score of a new container ends",
            deadline_s=120,
            poll_s=2,
        )
        cluster.wait(
            lambda: (
                cluster.json("explain", "shop/db")["estimate"]["peak_memory_bytes"] >= 170 << 20
            ),
            "the database is measured",
            deadline_s=120,
            poll_s=2,
        )
        assert [container.id for container in small.containers("dray.service=db")] == [database.id]
