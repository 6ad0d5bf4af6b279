"""After a backup was restored on one manager, the other one comes back with one command."""

from __future__ import annotations

import json
from typing import Final

import pytest

from tests.e2e.hosts import TOKEN, Machines, machines, wait_for_tunnels
from tests.lab import Lab
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/web:1
    stop_grace_period: 1s
    deploy: {mode: global}
"""
KEPT: Final = "/var/lib/dray/manager/etcd.before-join"


@pytest.mark.timeout(400)
def test_the_other_manager_rejoins_after_a_restore(lab_factory: LabFactory) -> None:
    """Its etcd forgets what the restored cluster has never seen; containers go on."""
    lab = lab_factory(2)
    first, second = lab.hosts
    with machines(lab) as made:
        made.form(managers=2, is_encrypted=True)
        first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s")
        key = "/var/lib/dray/manager/secrets.key"
        made.dray(first, "cluster", "save-state", "/run/cluster.backup", "--key-file", key)
        made.dray(first, "user", "add", "eve", "--role", "viewer")
        before = {host.name: [each.id for each in host.containers()] for host in lab.hosts}

        made.end()
        made.dray(first, "cluster", "restore-state", "/run/cluster.backup")
        for host in lab.hosts:
            made.run(host)
        wait_for(lambda: _managers(made, lab) == 1, "the first manager is back", deadline_s=60.0)
        [token] = TOKEN.findall(made.dray(first, "token", "--manager"))
        made.join(second, token, is_manager=True)
        wait_for(lambda: _managers(made, lab) == 2, "both are managers", deadline_s=60.0)
        assert second.outside_path(KEPT).is_dir()
        made.join(second, token, is_manager=True)  # again: it has a new certificate, that is all
        assert _managers(made, lab) == 2
        wait_for(lambda: _are_ready(made, lab), "both machines are ready", deadline_s=60.0)
        assert "eve" not in made.dray(second, "user", "ls", check=False)
        after = {host.name: [each.id for each in host.containers()] for host in lab.hosts}
        assert after == before
        assert made.json(first, "cluster", "network", "status")["encrypted"]
        wait_for_tunnels(lab, "web")


def _managers(made: Machines, lab: Lab) -> int:
    """Return how many servers of etcd are healthy, as the first machine says; 0: it is silent."""
    shown = made.dray(lab.host(1), "status", "--format", "json", check=False)
    servers = json.loads(shown)["etcd"] if shown.startswith("{") else []
    return len([each for each in servers if each["is_healthy"]])


def _are_ready(made: Machines, lab: Lab) -> bool:
    shown = made.dray(lab.host(1), "node", "ls", "--format", "json", check=False)
    # Without a leader, a warning follows the JSON.
    nodes = json.JSONDecoder().raw_decode(shown)[0] if shown.startswith("[") else []
    return [each["condition"] for each in nodes] == ["ready"] * 2
