"""Projects with replicated volumes, and the steps that leave their records in a cluster."""

from __future__ import annotations

import signal
from collections.abc import Mapping
from typing import Any, Final

from tests.e2e.cluster import ENDING_LIMIT_S, Cluster

__all__ = [
    "WAIT",
    "add_backup_target",
    "deploy_bank",
    "deploy_ledger",
    "find_volume",
    "interrupt_revert",
    "move_bank",
    "wait_for_replica",
]

WAIT: Final = ("--timeout", "60s")
_BANK: Final = """
name: bank
services:
  db:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, test, -d, /data], interval: 2s}
    x-dray: {volume_loss: 1m}
    restart: always
    deploy: {update_config: {monitor: 0s}}
volumes:
  data:
    x-dray: {copies: 2, every: 5s, backup: {to: nas, schedule: "0 3 1 1 *", keep: 3}}
"""
# Each start appends its release. It does not stop while /slow exists.
_LEDGER: Final = """
name: ledger
services:
  db:
    image: dray-test/busybox:1
    command:
      - sh
      - -c
      - |
        trap 'touch /stopping; while [ -e /slow ]; do sleep 0.1; done; exit' TERM
        echo %d >>/data/releases
        sleep 1d & wait
    stop_grace_period: 1m
    volumes: ["data:/data"]
    restart: always
    deploy: {update_config: {monitor: 0s}}
volumes:
  data: {x-dray: {copies: 2, every: 5s}}
"""


def add_backup_target(cluster: Cluster) -> None:
    """Add the target `nas`, a directory of the first host."""
    passphrase = cluster.lab.directory / "passphrase"
    passphrase.write_text("correct horse battery")
    flags = ("--no-cluster-backup", "--passphrase-file", str(passphrase))
    cluster.dray("backup-target", "add", "nas", "node://host1/var/lib/nas", *flags)


def deploy_bank(cluster: Cluster) -> str:
    """Deploy a database that fails over and is backed up to `nas`; return what `up` printed."""
    return cluster.up(_BANK, *WAIT)


def deploy_ledger(cluster: Cluster, release: int) -> None:
    """Deploy a release of a database that is only replicated."""
    cluster.up(_LEDGER % release, *WAIT)


def find_volume(cluster: Cluster, project: str) -> dict[str, Any]:
    """Return the current copy of a project's volume `data`, as `dray volume ls` shows it."""
    listed = cluster.json("volume", "ls", "-p", project)
    return next(volume for volume in listed if volume["key"] == "data" and not volume["is_stale"])


def wait_for_replica(cluster: Cluster, project: str, *, is_armed: bool = False) -> None:
    """Wait until another node has a snapshot, and with `is_armed` until it would take over."""

    def is_replicated() -> bool:
        state = find_volume(cluster, project)["replication"] or {"replicas": []}
        has_snapshot = any(replica["age_s"] is not None for replica in state["replicas"])
        return has_snapshot and (state["is_failover_armed"] or not is_armed)

    cluster.wait(is_replicated, f"{project}/data has a replica", deadline_s=60.0)


def move_bank(cluster: Cluster, node: str) -> None:
    """Bring the bank to a node. It can fail over only from host2, which has no scheduler."""
    if find_volume(cluster, "bank")["node"] != node:
        wait_for_replica(cluster, "bank")
        cluster.dray("volume", "move", "bank/data", node)


def interrupt_revert(cluster: Cluster, environment: Mapping[str, str]) -> None:
    """Press Ctrl-C in `revert --with-data` while the ledger stops; 8a848b55 never finishes it."""
    [(host, database)] = [
        (host, container)
        for host in cluster.lab.hosts
        for container in host.containers("dray.project=ledger")
    ]
    database.exec_run(["touch", "/slow"])
    revert = host.popen(
        [*cluster.program(), "revert", "-p", "ledger", "--with-data", "--yes"],
        environment={**cluster.access, **environment},
    )
    try:
        cluster.wait(
            lambda: not database.exec_run(["test", "-e", "/stopping"]).exit_code,
            "the ledger is told to stop",
        )
        revert.send_signal(signal.SIGINT)
        assert revert.wait(ENDING_LIMIT_S)
    finally:
        revert.end()
    database.exec_run(["rm", "/slow"], detach=True)
    cluster.wait(lambda: not host.containers("dray.project=ledger"), "the ledger has stopped")
