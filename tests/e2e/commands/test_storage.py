"""Images and volumes of all nodes are seen and handled from one place, and no data is lost."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import DRAY, Cluster

COMPOSE: Final = """
name: shop
services:
  db:
    image: dray-test/busybox:1
    command: ["sleep", "1d"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 0s}}
volumes: {data: }
"""
WAIT: Final = ("--timeout", "60s")


@pytest.mark.timeout(300)
def test_a_volume_is_backed_up_restored_moved_and_removed(cluster: Cluster, tmp_path: Path) -> None:
    """It is saved, changed, restored and moved; then it goes, and its service begins again."""
    saved, word = tmp_path / "data.tar", tmp_path / "word"
    cluster.up(COMPOSE, *WAIT)
    fill = "echo first >/data/word; chown -R 7 /data; ln -s ../etc/hostname /data/link"
    cluster.dray("exec", "shop/db", "sh", "-c", fill)
    (listed,) = cluster.json("volume", "ls", "-p", "shop", "--size")
    assert listed["used_by"] == ["shop/db.1"]
    node, other = listed["node"], {"host1": "host2", "host2": "host1"}[listed["node"]]
    status, _, said = cluster.try_dray("volume", "rm", "shop/data", "--yes")
    assert (status, f"shop/db.1 uses shop/data on {node}" in said) == (1, True)

    cluster.dray("stop", "shop/db", *WAIT)
    cluster.dray("volume", "backup", "shop/data", str(saved))
    word.write_text("second\n")
    cluster.dray("volume", "cp", str(word), "shop/data:/")
    cluster.dray("volume", "cp", "shop/data:/word", str(tmp_path / "copy"))
    assert (tmp_path / "copy").read_text() == "second\n"
    restore = shlex.join([*DRAY, "volume", "restore", str(saved), "shop/data", "--yes"])
    command = f"cd {tmp_path} && {restore}"
    done = cluster.lab.host(1).exec(["sh", "-c", command], environment=cluster.access)
    assert "the old data is in " in done.stdout
    assert (tmp_path / "shop_data-before-restore.tar").exists()

    cluster.dray("volume", "move", "shop/data", other)
    cluster.dray("start", "shop/db", *WAIT)
    (task,) = cluster.tasks("shop", "db")
    assert task["node"] == other
    read = ("exec", "shop/db", "sh", "-c", "stat -c %u /data /data/word; cat /data/word")
    assert cluster.dray(*read).split() == ["7", "7", "first"]
    cluster.dray("stop", "shop/db", *WAIT)
    assert f"shop/data on {other} removed" in cluster.dray("volume", "rm", "shop/data", "--yes")
    cluster.dray("start", "shop/db", *WAIT)
    assert cluster.dray("exec", "shop/db", "ls", "/data") == ""


@pytest.mark.timeout(300)
def test_prune_lists_unused_images_and_refuses_to_run_without_yes(cluster: Cluster) -> None:
    """What a service needs stays where it is, and what goes is told before."""
    cluster.up(COMPOSE, *WAIT)
    for host in cluster.lab.hosts:
        host.docker.images.get("dray-test/web:1").tag("spare", "1")
    tags = {(each["node"], tag) for each in cluster.json("images") for tag in each["tags"]}
    assert {("host1", "spare:1"), ("host2", "spare:1")} <= tags
    assert {each["node"] for each in cluster.json("system", "df")} == {"host1", "host2"}
    status, said, why = cluster.try_dray("system", "prune", "--all", "host1")
    assert (status, "--yes" in why) == (2, True)
    assert "spare:1" in said.split()
    assert "dray-test/busybox:1" not in said.split()
