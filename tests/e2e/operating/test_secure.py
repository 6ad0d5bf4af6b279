"""`dray secure` gives a cluster that was set up by hand certificates, and no container notices."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.hosts import machines
from tests.lab import Host
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

COMPOSE = """
name: shop
services:
  web:
    image: dray-test/web:1
    secrets: [password]
    stop_grace_period: 1s
    deploy: {mode: global}
secrets:
  password: {environment: PASSWORD}
"""
SECRET = "correct-horse-battery"


def set_up(host: Host, etcd: EtcdCluster, schedulers: list[str]) -> None:
    """Write what the quick start of the first release had people write; the third has no etcd."""
    urls = [f"http://{endpoint}" for endpoint in etcd.endpoints]
    own = f"{host.address}:7400"
    settings = {
        "node": {"scheduler": schedulers, "name": host.name, "advertise": host.address},
    }
    if own in schedulers:
        settings["scheduler"] = {"etcd": urls, "listen": own, "advertise": own}
    for program, values in settings.items():
        lines = [f"{name} = {json.dumps(value)}" for name, value in values.items()]
        text = "\n".join([*lines, "insecure = true", ""])
        host.exec(
            ["sh", "-c", f"mkdir -p /etc/dray && cat >/etc/dray/{program}.toml"], stdin_text=text
        )


def running(host: Host) -> dict[str, str]:
    """Return the containers of a host, and since when each has run."""
    found = host.containers()
    return {str(each.id): each.attrs["State"]["StartedAt"] for each in found}


@pytest.mark.timeout(900)
def test_an_insecure_cluster_is_migrated_to_tls_certificates(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """One command on one machine: the others follow, two of them as managers."""
    lab = lab_factory(3)
    first, second, third = lab.hosts
    managers = [first, second]
    schedulers = [f"{host.address}:7400" for host in managers]
    plain: dict[str, Any] = {"DRAY_HOST": ",".join(schedulers), "DRAY_INSECURE": "1"}
    with EtcdCluster(2, tmp_path, hosts=managers) as etcd, machines(lab) as made:
        urls = ",".join(f"http://{endpoint}" for endpoint in etcd.endpoints)
        made.dray(first, "init", "--insecure", "--etcd", urls)
        for host in lab.hosts:
            set_up(host, etcd, schedulers)

        def are_ready(**access: str) -> bool:
            shown = made.dray(first, "node", "ls", "--format", "json", check=False, **access)
            # Without a leader, a warning follows the JSON.
            found = json.JSONDecoder().raw_decode(shown)[0] if shown.startswith("[") else []
            return [each["condition"] for each in found] == ["ready"] * 3

        wait_for(lambda: are_ready(**plain), "all machines are ready", deadline_s=60.0)
        first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        up = ("up", "-f", "/run/compose.yaml", "--timeout", "60s")
        made.dray(first, *up, PASSWORD=SECRET, **plain)
        before = {host.name: running(host) for host in lab.hosts}
        assert all(before.values())

        made.dray(first, "secure")
        assert are_ready()
        assert {host.name: running(host) for host in lab.hosts} == before
        assert len(made.json(first, "status")["etcd"]) == 2
        made.dray(first, *up, PASSWORD=SECRET)
        assert {host.name: running(host) for host in lab.hosts} == before, "the file is the same"
        for host in managers:
            for path in host.outside_path("/var/lib/dray/manager/etcd").rglob("*"):
                assert not path.is_file() or SECRET.encode() not in path.read_bytes()
        first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE.replace("1s", "2s"))
        made.dray(first, *up, PASSWORD=SECRET)
        assert not {each for host in lab.hosts for each in running(host)} & {
            each for found in before.values() for each in found
        }, "nodes follow the new leader"
        refused = made.dray(third, "node", "ls", check=False, **plain)
        assert "ready" not in refused

    with machines(lab) as made:  # etcd, which was theirs, is gone
        wait_for(are_ready, "all machines are back", deadline_s=60.0)
