"""All managers are lost, and the cluster goes on from a backup that lay elsewhere."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import Failed
from tests.e2e.hosts import Machines, machines
from tests.lab import Host
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

BACKUP: Final = "/run/cluster.backup"
SECRET: Final = ("--passphrase-file", "/run/passphrase")


@pytest.mark.timeout(420)
def test_a_worker_or_new_host_restores_the_cluster_from_a_backup(lab_factory: LabFactory) -> None:
    """A new one does with `dray init`, a worker with `dray readdress`."""
    lab = lab_factory(3)
    lost, worker, new = lab.hosts
    with machines(lab) as made:
        told = made.dray(lost, "init", "--advertise", lost.address)
        token = next(word for word in told.split() if word.startswith("DRAY-1-"))
        made.join(worker, token)
        for host in lab.hosts:
            host.outside_path(Path(SECRET[1])).write_text("correct horse\n")
        made.dray(lost, "cluster", "save-state", BACKUP, *SECRET)
        saved = lost.outside_path(Path(BACKUP)).read_bytes()
        made.end()

        for host in (new, worker):
            host.outside_path(Path(BACKUP)).write_bytes(saved)
            made.dray(host, "cluster", "restore-state", BACKUP, "--address", host.address, *SECRET)
            made.run(host)
            if host is new:
                made.dray(host, "init", "--advertise", host.address)
                made.run(worker)
                made.dray(worker, "readdress", new.address)
                _wait_ready(made, new, {worker.name, new.name})
                made.end()
            else:
                assert "on every other node" in made.dray(worker, "readdress")
                made.dray(worker, "node", "doctor")


def _wait_ready(made: Machines, host: Host, names: set[str]) -> None:
    def are_ready() -> bool:
        nodes = made.json(host, "node", "ls")
        return {each["name"] for each in nodes if each["condition"] == "ready"} == names

    wait_for(are_ready, "the machines are ready", deadline_s=90.0, ignore=(Failed,))
