"""Files that somebody edits reach the containers, wherever those run."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import DRAY, Cluster

COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/busybox:1
    command: ["sh", "-c", "cp /conf /started; trap exit TERM; while :; do sleep 0.2; done"]
    stop_grace_period: 1s
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}, update_config: {monitor: 0s}}
    develop:
      watch:
        - {path: ./src, action: sync, target: /app, initial_sync: true, ignore: ["*.log"]}
        - {path: ./conf, action: sync+restart, target: /conf}
"""


@pytest.mark.timeout(300)
def test_watch_syncs_edits_and_deletions_to_every_replica_including_new_ones(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Also a replica that begins later; what a program reads at its start is there by then."""
    source, conf = tmp_path / "src", tmp_path / "conf"
    source.mkdir()
    (source / "page").write_text("one")
    (source / "noise.log").write_text("x")
    conf.write_text("first")
    (tmp_path / "compose.yaml").write_text(COMPOSE)

    def said(slot: int, *command: str) -> str:
        return cluster.try_dray("exec", f"shop/web.{slot}", *command)[1]

    def both(text: str, *command: str) -> bool:
        return all(said(slot, *command) == text for slot in (1, 2))

    log = tmp_path / "said"
    with log.open("wb") as file:
        command = [*DRAY, "watch", "-f", str(tmp_path / "compose.yaml")]
        host = cluster.lab.host(1)
        process = host.popen(command, stdout=file, stderr=file, environment=cluster.access)
    try:
        cluster.wait(lambda: both("one", "cat", "/app/page"), "both have the files")
        assert both("page\n", "ls", "/app")
        (source / "page").write_text("two")
        (source / "new").write_text("")
        cluster.wait(lambda: both("new\npage\n", "ls", "/app"), "both have the new file")
        assert both("two", "cat", "/app/page")
        (source / "new").unlink()
        cluster.wait(lambda: both("page\n", "ls", "/app"), "it is gone from both")
        conf.write_text("second")
        cluster.wait(lambda: both("second", "cat", "/started"), "both have started with it")
        cluster.wait(lambda: both("two", "cat", "/app/page"), "the new ones have the files, too")
    except Exception as error:
        error.add_note(log.read_text())
        raise
    finally:
        process.send_signal(signal.SIGINT)
        assert process.wait(60.0) == 0, log.read_text()
