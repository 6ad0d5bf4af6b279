"""A cluster goes on after its machines have got new addresses."""

from __future__ import annotations

from typing import Final

import pytest

from tests.e2e.hosts import Machines, machines, wait_for_tunnels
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


@pytest.mark.timeout(300)
def test_the_cluster_recovers_after_all_addresses_change(lab_factory: LabFactory) -> None:
    """One command on each brings the cluster back, with the containers that it had."""
    lab = lab_factory(3)
    first, second, third = lab.hosts
    with machines(lab) as made:
        made.form(managers=2, is_encrypted=True)
        first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s")
        before = _containers(lab)
        assert "must not continue alone" in made.dray(first, "readdress", "--alone", check=False)

        lab.move()
        assert "no manager responds" in made.dray(third, "readdress", check=False)
        told = made.dray(first, "readdress", "--alone", "--yes")
        assert f"on every other node: dray readdress {first.address}" in told
        for host in (second, third):
            made.dray(host, "readdress", first.address)
        wait_for(lambda: _is_whole(made, lab), "all machines are ready", deadline_s=120.0)
        assert _containers(lab) == before
        wait_for_tunnels(lab, "web")

        changed = COMPOSE + "    environment: {COLOUR: blue}\n"
        first.exec(["tee", "/run/compose.yaml"], stdin_text=changed)
        made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s")
        assert not {*_containers(lab).values()} & {*before.values()}


@pytest.mark.timeout(300)
def test_two_managers_regain_quorum_after_one_is_readdressed(lab_factory: LabFactory) -> None:
    """Neither can decide anything alone, and one command on that machine joins them again."""
    lab = lab_factory(2)
    first, second = lab.hosts
    with machines(lab) as made:
        made.form(managers=2, is_encrypted=True)
        first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s")
        second.move(f"{first.address}0")
        # The flag is a mistake here, and harmless.
        assert "on every other node" not in made.dray(second, "readdress", "--alone", "--yes")
        wait_for(lambda: _is_whole(made, lab), "both machines are ready", deadline_s=120.0)
        wait_for_tunnels(lab, "web")


def _containers(lab: Lab) -> dict[str, tuple[str, str]]:
    """Return the service's container on each host, and since when it has been running."""
    found = {}
    for host in lab.hosts:
        [web] = host.containers("dray.service=web")
        assert web.id is not None
        found[host.name] = (web.id, web.attrs["State"]["StartedAt"])
    return found


def _is_whole(made: Machines, lab: Lab) -> bool:
    """Return whether all nodes are ready at their new addresses, and etcd has both managers."""
    nodes = made.json(lab.host(1), "node", "ls")
    ready = {each["address"] for each in nodes if each["condition"] == "ready"}
    servers = made.json(lab.host(1), "status")["etcd"]
    return ready == {host.address for host in lab.hosts} and len(servers) == 2
