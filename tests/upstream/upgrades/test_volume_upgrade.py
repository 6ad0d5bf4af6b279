"""Upgrades a cluster of commit 8a848b55 that has replicas, backups and a stuck revert."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.compatibility import volumes
from tests.compatibility.mixed import MixedCluster, list_running, unpack
from tests.e2e.cluster import running
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory

OLD_COMMIT: Final = "8a848b55"


@pytest.mark.timeout(600)
def test_replicas_backups_and_a_stuck_revert_go_on(lab_factory: LabFactory, tmp_path: Path) -> None:
    """No container restarts, what the earlier release saved is usable, and its revert finishes."""
    lab = lab_factory(2)
    first, _ = lab.hosts
    programs = unpack(OLD_COMMIT, tmp_path / "programs", (), ("host",))
    with EtcdCluster(1, tmp_path / "etcd", hosts=[first]) as etcd:
        cluster = MixedCluster(lab, etcd, programs, "dray.cli")
        cluster.init(first)
        with running(cluster, [first], lab.hosts):
            volumes.add_backup_target(cluster)
            volumes.deploy_bank(cluster)
            volumes.deploy_ledger(cluster, 1)
            volumes.move_bank(cluster, "host2")
            cluster.dray("exec", "bank/db", "sh", "-c", "echo old >/data/word")
            cluster.dray("volume", "backup", "bank/data")
            volumes.wait_for_replica(cluster, "ledger")
            volumes.deploy_ledger(cluster, 2)
            volumes.wait_for_replica(cluster, "bank", is_armed=True)
            volumes.interrupt_revert(cluster, cluster.earlier)
            before = list_running(lab)
            assert len(before) == 1

            cluster.programs = {}
            cluster.schedulers[1].kill()
            cluster.start_scheduler(first)
            cluster.wait_ready(2)
            for host in lab.hosts:
                cluster.start_node(host)
                cluster.wait_ready(2)
            volumes.wait_for_replica(cluster, "bank", is_armed=True)
            assert "unchanged" in volumes.deploy_bank(cluster)
            cluster.dray("exec", "bank/db", "sh", "-c", "echo new >/data/word")
            _check_backups(cluster)
            assert before.items() <= list_running(lab).items()

            volumes.move_bank(cluster, "host1")
            assert cluster.tasks("bank", "db")[0]["node"] == "host1"
            assert _read_words(cluster, "bank/data:/word") == ["new"]

            cluster.wait(
                lambda: len(list_running(lab)) == 2, "the revert finishes", deadline_s=30.0
            )
            assert _read_words(cluster, "ledger/data:/releases") == ["1", "1"]
            assert _read_words(cluster, "ledger/data.before-revert:/releases") == ["1", "2"]


def _check_backups(cluster: MixedCluster) -> None:
    """The earlier release's backup is restored, and another is made beside it."""
    [backup] = cluster.json("volume", "backups", "bank/data")
    cluster.dray("volume", "backup", "bank/data")
    assert len(cluster.json("volume", "backups", "bank/data")) == 2
    cluster.dray("volume", "restore", "bank/data", "--at", backup["id"], "--into", "copy", "--yes")
    assert _read_words(cluster, "copy/data:/word") == ["old"]


def _read_words(cluster: MixedCluster, source: str) -> list[str]:
    """Return the words of a file in a volume."""
    copy = cluster.lab.directory / "words"
    cluster.dray("volume", "cp", source, str(copy))
    return copy.read_text().split()
