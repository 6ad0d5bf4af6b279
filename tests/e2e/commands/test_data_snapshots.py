"""A failed migration is undone with its data, and a volume is forked into another project."""

from __future__ import annotations

from typing import Final

from tests.e2e.cluster import Cluster

DATABASE: Final = """
name: %s
x-service: &service
  image: dray-test/busybox:1
  command: [sleep, 1d]
  stop_grace_period: 0s
  deploy: {update_config: {monitor: 0s}}
volumes:
  data: {x-dray: {%s}}
services:
  db: {<<: *service, volumes: ["data:/data"]}
"""
RELEASE: Final = """
  web: {<<: *service, environment: {RELEASE: "%s"}}
  migrate:
    <<: *service
    command: [sh, -c, "%s"]
    volumes: ["data:/data"]
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
"""
SHOP: Final = DATABASE % ("shop", "copies: 2") + RELEASE
WAIT: Final = ("--timeout", "60s")


def test_a_revert_restores_data_and_a_fork_copies_it(cluster: Cluster) -> None:
    """The steps of docs/guides/replication.md."""

    def read_words(project: str) -> list[str]:
        return cluster.try_dray("exec", f"{project}/db", "cat", "/data/words")[1].split()

    def is_replicated() -> bool:
        volumes = cluster.json("volume", "ls")
        return any((volume["replication"] or {}).get("replicas") for volume in volumes)

    cluster.up(SHOP % ("1", "true"), *WAIT)
    cluster.dray("exec", "shop/db", "sh", "-c", "echo good >/data/words")
    cluster.wait(is_replicated, "the volume is replicated")
    cluster.up(SHOP % ("2", "echo broken >>/data/words; false"), "--detach")
    cluster.wait(lambda: read_words("shop") == ["good", "broken"], "the migration has failed")

    cluster.dray("volume", "fork", "shop/data", "staging")
    cluster.up(DATABASE % ("staging", ""), "--detach")

    cluster.dray("revert", "-p", "shop", "--with-data", "--yes", *WAIT)
    cluster.wait(lambda: read_words("shop") == ["good"], "the database has its earlier data")
    assert cluster.dray("exec", "shop/web", "sh", "-c", "echo $RELEASE").strip() == "1"
    cluster.wait(lambda: read_words("staging") == ["good", "broken"], "staging runs on the fork")
    status, _, message = cluster.try_dray("volume", "fork", "staging/data", "other")
    assert status
    assert "dray volume restore" in message
    assert "converted" not in cluster.dray("events", "-p", "staging")
    cluster.dray("volume", "rm", "shop/data.before-revert", "--yes")
    for project in ("shop", "staging"):  # the fixture would wait for each in turn
        cluster.dray("down", "-p", project, "--volumes", "--detach")
    cluster.wait(lambda: not cluster.json("ls"), "both projects are removed")
