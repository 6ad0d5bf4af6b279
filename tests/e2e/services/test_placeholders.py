"""Swarm's placeholders become what they stand for, in containers, their files and their volumes."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from tests.e2e.cluster import Cluster
from tests.lab import Host
from tests.lab.wait import wait_for

COMPOSE: Final = """
name: shop
services:
  db:
    image: dray-test/busybox:1
    hostname: "{{.Node.Hostname}}-{{.Task.Slot}}"
    command: ["sh", "-c", "[ -e /data/first ] || hostname > /data/first; exec sleep 1d"]
    environment:
      ROLE: '{{if eq .Task.Slot "1"}}primary{{else}}replica{{end}}'
      NAME: "{{.Service.Name}}"
      FORMAT: "{{.Title}}"
      REVISION: "1"
    volumes: ["data:/data"]
    configs: [{source: site, target: /site}]
    stop_grace_period: 0s
    deploy: {replicas: 3, placement: {preferences: [{spread: node.hostname}]}}
volumes:
  data: {name: "db-{{.Task.Slot}}"}
configs:
  site: {template_driver: golang, content: 'slot {{.Task.Slot}}, {{env "ROLE"}}'}
"""
SHOW: Final = 'echo "$(hostname) $(cat /data/first) $(cat /site) $NAME $FORMAT $REVISION"'


def _said(hosts: list[Host]) -> dict[str, str]:
    """Return what the replicas say of themselves, by their node and slot."""
    found: dict[str, str] = {}
    for host in hosts:
        containers: list[Any] = host.containers("dray.service=db")
        for each in containers:
            said = each.exec_run(["sh", "-c", SHOW]).output.decode().strip()
            found[said.partition(" ")[0]] = said
    return found


def _volumes(hosts: list[Host]) -> set[str]:
    filters = {"name": "db-"}
    return {
        f"{each.name} on {host.name}"
        for host in hosts
        for each in host.docker.volumes.list(filters=filters)
    }


def test_placeholders_expand_per_replica(cluster: Cluster, tmp_path: Path) -> None:
    """Host name, variables, config and volume; an update finds each replica's data again."""
    hosts = list(cluster.lab.hosts)
    cluster.up(COMPOSE, "--timeout", "60s")
    homes = {str(task["slot"]): task["node"] for task in cluster.tasks("shop", "db")}
    assert set(homes.values()) == {host.name for host in hosts}

    def expected(revision: int) -> dict[str, str]:
        names = {slot: f"{node}-{slot}" for slot, node in homes.items()}
        roles = {slot: "primary" if slot == "1" else "replica" for slot in homes}
        return {
            name: f"{name} {name} slot {slot}, {roles[slot]} shop_db {{{{.Title}}}} {revision}"
            for slot, name in names.items()
        }

    assert _said(hosts) == expected(1)
    assert _volumes(hosts) == {f"db-{slot} on {node}" for slot, node in homes.items()}
    cluster.up(COMPOSE.replace('REVISION: "1"', 'REVISION: "2"'), "--timeout", "60s")
    assert _said(hosts) == expected(2)

    status, _, error = cluster.try_dray("up", "-f", str(_with_mistake(tmp_path)))
    assert status
    assert "compose.yaml:6:" in error
    cluster.dray("down", "-p", "shop", "--volumes", "--timeout", "60s")
    wait_for(lambda: not _volumes(hosts), "their volumes are gone")


def _with_mistake(folder: Path) -> Path:
    path = folder / "compose.yaml"
    path.write_text(COMPOSE.replace(".Node.Hostname", ".Node.Name"))
    return path
