"""Upgrades a cluster of commit 8a848b55 that has replicas, backups and a stuck revert."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.compatibility import replicated_volume_projects
from tests.compatibility.mixed_cluster import MixedCluster, list_running, run_commit
from tests.lab.fixtures import LabFactory

OLD_COMMIT: Final = "8a848b55"


@pytest.mark.timeout(600)
def test_replicas_backups_and_a_stuck_revert_survive_the_upgrade(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """What the earlier release saved is usable, and its revert finishes.

    The bank may restart, because its lease can expire while no scheduler runs.
    """
    lab = lab_factory(2)
    with run_commit(OLD_COMMIT, lab, tmp_path) as cluster:
        replicated_volume_projects.add_backup_target(cluster)
        replicated_volume_projects.deploy_bank(cluster)
        replicated_volume_projects.deploy_ledger(cluster, 1)
        replicated_volume_projects.move_bank(cluster, "host2")
        cluster.dray("exec", "bank/db", "sh", "-c", "echo old >/data/word")
        cluster.dray("volume", "backup", "bank/data")
        replicated_volume_projects.wait_for_replica(cluster, "ledger")
        replicated_volume_projects.deploy_ledger(cluster, 2)
        replicated_volume_projects.wait_for_replica(cluster, "bank", is_armed=True)
        replicated_volume_projects.interrupt_revert(cluster, cluster.earlier)
        assert len(list_running(lab)) == 1

        cluster.upgrade_stopped()
        [old_backup] = cluster.json("volume", "list-backups", "bank/data")
        cluster.wait(lambda: bool(lab.host(2).containers("dray.project=bank")), "the bank runs")
        _check_replication(cluster, "upgraded")
        replicated_volume_projects.wait_for_replica(cluster, "bank")
        assert "unchanged" in replicated_volume_projects.deploy_bank(cluster)
        cluster.dray("exec", "bank/db", "sh", "-c", "echo new >/data/word")
        _check_backups(cluster, old_backup)

        replicated_volume_projects.move_bank(cluster, "host1")
        assert cluster.tasks("bank", "db")[0]["node"] == "host1"
        assert _read_words(cluster, "bank/data:/word") == ["new"]

        cluster.wait(lambda: len(list_running(lab)) == 2, "the revert finishes", deadline_s=30.0)
        assert _read_words(cluster, "ledger/data:/releases") == ["1", "1"]
        assert _read_words(cluster, "ledger/data.before-revert:/releases") == ["1", "2"]


def _check_replication(cluster: MixedCluster, name: str) -> None:
    """A new file in the bank's volume on host2 reaches host1."""
    holder, source = cluster.lab.hosts
    [database] = source.containers("dray.project=bank")
    database.exec_run(["touch", f"/data/{name}"])
    pattern = f"/var/lib/dray/node/pool/mount/snapshots/bank_data/*/subvolume/data/{name}"
    cluster.wait(
        lambda: not holder.exec(["sh", "-c", f"ls {pattern}"], check=False).returncode,
        f"the replica has the file {name}",
        deadline_s=60.0,
        poll_s=1.0,
    )


def _check_backups(cluster: MixedCluster, backup: dict[str, str]) -> None:
    """The earlier release's backup is restored, and another is made beside it."""
    cluster.dray("volume", "backup", "bank/data")
    assert len(cluster.json("volume", "list-backups", "bank/data")) == 2
    cluster.dray("volume", "restore", "bank/data", "--at", backup["id"], "--into", "copy", "--yes")
    assert _read_words(cluster, "copy/data:/word") == ["old"]


def _read_words(cluster: MixedCluster, source: str) -> list[str]:
    """Return the words of a file in a volume."""
    copy = cluster.lab.directory / "words"
    cluster.dray("volume", "cp", source, str(copy))
    return copy.read_text().split()
