"""Volumes are backed up to another node on a schedule, verified, and restored anywhere."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import Cluster
from tests.lab.bundle import find_program

COMPOSE: Final = """
name: shop
services:
  db:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    volumes:
      - data:/data
      - {type: bind, source: /var/lib/shop-log, target: /log, bind: {create_host_path: true},
         x-dray: {backup: {to: TARGET, schedule: SCHEDULE, keep: 1}}}
    healthcheck: {test: [CMD, test, "!", -e, /data/broken], interval: 1s, retries: 30}
    deploy:
      update_config: {monitor: 0s}
volumes:
  data:
    x-dray:
      backup:
        to: TARGET
        schedule: SCHEDULE
        keep: 1
        before: [sh, -c, "test ! -e /data/refuse && cp /data/word /data/dump"]
        after: [rm, -f, /data/dump]
"""
WAIT: Final = ("--timeout", "60s")


def deploy(cluster: Cluster, schedule: str) -> None:
    """Apply the project with a schedule for both of its backups."""
    cluster.up(COMPOSE.replace("TARGET", "nas").replace("SCHEDULE", f'"{schedule}"'), *WAIT)


def run(cluster: Cluster, script: str) -> str:
    """Run a shell script in the service."""
    return cluster.dray("exec", "shop/db", "sh", "-c", script)


def fail(cluster: Cluster, *arguments: str) -> str:
    """Return the message of a command that must fail."""
    status, _, message = cluster.try_dray(*arguments)
    assert status, message
    return message


@pytest.mark.timeout(400)
def test_a_volume_and_a_bind_mount_are_backed_up_and_restored_together(
    cluster: Cluster, tmp_path: Path
) -> None:
    """A volume and a bind mount of one service are saved together, and return together."""
    passphrase, wrong = tmp_path / "passphrase", tmp_path / "wrong"
    passphrase.write_text("correct horse battery\r\n")
    wrong.write_text("incorrect horse battery\n")
    deploy(cluster, "never")
    cluster.wait(lambda: "there is no backup target nas" in cluster.dray("events"), "a warning")
    run(cluster, "echo first | tee /data/word /log/word; chown -R 7 /data; chmod 710 /data")
    [task] = cluster.tasks("shop", "db")
    other = {"host1": "host2", "host2": "host1"}[task["node"]]
    url = f"node://{other}{tmp_path}/repository"
    add = ("backup-target", "add", "nas", url, "--no-cluster-backup", "--passphrase-file")
    assert "created a new repository" in cluster.dray(*add, str(passphrase))
    try:
        assert "passphrase" in fail(cluster, *add, str(wrong), "--replace")
        assert "shop/data" in fail(cluster, "backup-target", "rm", "nas")
        check_backups(cluster)
        check_restore(cluster, other)
        restic = [find_program("restic"), "--no-cache", "--no-lock", "-r", f"{tmp_path}/repository"]
        dump = ["-p", str(passphrase), "dump", "--tag", "volume=data", "latest", "/data/word"]
        assert cluster.lab.host(1).exec([*restic, *dump]).stdout == "first\n"
    finally:
        cluster.dray("backup-target", "rm", "nas", "--force")


def check_backups(cluster: Cluster) -> None:
    """A failure is shown everywhere until the schedule has made a backup, and one by hand stays."""
    [task] = cluster.tasks("shop", "db")
    assert "shop//var/lib/shop-log: backup " in cluster.dray("volume", "backup", "shop/data")
    [first] = cluster.json("volume", "list-backups", "shop/data")
    run(cluster, "touch /data/refuse")
    assert "the before hook failed" in fail(cluster, "volume", "backup", "shop/data")
    assert "FAILED" in cluster.dray("volume", "ls")
    assert "the backup failed: the before hook" in cluster.dray("events")
    run(cluster, "rm /data/refuse")
    deploy(cluster, "@every 5s")
    cluster.wait(lambda: "FAILED" not in cluster.dray("volume", "ls"), "a scheduled backup")
    deploy(cluster, "never")
    assert first["is_manual"]
    remove = ("backup-target", "rm-backup", first["target"], first["id"][:8], "--yes")
    assert "deleted 2 backups" in cluster.dray(*remove)
    assert first["id"] not in json.dumps(cluster.json("volume", "list-backups", "shop"))
    cluster.wait(lambda: "is verified" in cluster.dray("volume", "verify", "shop/data"), "verified")
    assert "verified" in cluster.dray("volume", "ls")
    assert [item["task_id"] for item in cluster.tasks("shop", "db")] == [task["task_id"]]


def check_restore(cluster: Cluster, other: str) -> None:
    """The whole project moves to another node, with the dump that only the backup has."""
    run(cluster, "echo second | tee /data/word /log/word")
    restore = ("volume", "restore", "shop", "--at", "latest", "--node", other, "--yes")
    assert "dray stop shop/db" in fail(cluster, *restore)
    cluster.dray("stop", "shop/db", *WAIT)
    cluster.dray(*restore)
    cluster.dray("start", "shop/db", *WAIT)
    assert cluster.tasks("shop", "db")[0]["node"] == other
    shown = run(cluster, "stat -c %u:%a /data; cat /data/word /data/dump /log/word")
    assert shown.split() == ["7:710", "first", "first", "first"]
    assert "stale copy" in cluster.dray("volume", "ls")
