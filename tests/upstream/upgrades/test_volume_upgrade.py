"""Upgrades a cluster of commit 8a848b55 that has replicas, backups and a stuck revert."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.compatibility import replicated_volume_projects
from tests.compatibility.mixed_cluster import MixedCluster, list_running, unpack
from tests.e2e.cluster import running
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory

OLD_COMMIT: Final = "8a848b55"
_BUILT: Final = """
services:
  web: {build: ., command: [sleep, 1d], stop_grace_period: 0s, deploy: {mode: global}}
"""


@pytest.mark.timeout(600)
def test_replicas_backups_and_a_stuck_revert_survive_the_upgrade(
    lab_factory: LabFactory, tmp_path: Path
) -> None:
    """No container restarts, what the earlier release saved is usable, and its revert finishes."""
    lab = lab_factory(2)
    first, second = lab.hosts
    programs = unpack(OLD_COMMIT, tmp_path / "programs", (), ("host",))
    with EtcdCluster(1, tmp_path / "etcd", hosts=[first]) as etcd:
        cluster = MixedCluster(lab, etcd, programs, "dray.cli")
        cluster.init(first)
        with running(cluster, [first], lab.hosts):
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
            before = list_running(lab)
            assert len(before) == 1

            cluster.programs = {}
            cluster.start_node(first)
            cluster.wait_ready(2)
            _check_replication(cluster, "old-leader")
            cluster.schedulers[1].kill()
            cluster.start_scheduler(first)
            cluster.wait_ready(2)
            _check_replication(cluster, "old-source")
            [old_backup] = cluster.json("volume", "list-backups", "bank/data")
            cluster.dray("volume", "backup", "bank/data")
            _check_image_copy(cluster, tmp_path / "built")
            cluster.start_node(second)
            cluster.wait_ready(2)
            _check_replication(cluster, "upgraded")
            replicated_volume_projects.wait_for_replica(cluster, "bank")
            assert "unchanged" in replicated_volume_projects.deploy_bank(cluster)
            cluster.dray("exec", "bank/db", "sh", "-c", "echo new >/data/word")
            _check_backups(cluster, old_backup)
            assert before.items() <= list_running(lab).items()

            replicated_volume_projects.move_bank(cluster, "host1")
            assert cluster.tasks("bank", "db")[0]["node"] == "host1"
            assert _read_words(cluster, "bank/data:/word") == ["new"]

            cluster.wait(
                lambda: len(list_running(lab)) == 2, "the revert finishes", deadline_s=30.0
            )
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


def _check_image_copy(cluster: MixedCluster, directory: Path) -> None:
    """An image that is built on host1 reaches host2."""
    directory.mkdir()
    (directory / "Dockerfile").write_text("FROM dray-test/busybox:1\nCOPY Dockerfile /\n")
    (file := directory / "compose.yaml").write_text(_BUILT)
    status, _, errors = cluster.try_dray("up", "--build", "-f", str(file))
    assert (status, "copied from host1 to host2" in errors) == (0, True), errors
    cluster.dray("down", "-p", "built", *replicated_volume_projects.WAIT)


def _check_backups(cluster: MixedCluster, backup: dict[str, str]) -> None:
    """The earlier release's backup is restored, and another is made beside it."""
    cluster.dray("volume", "backup", "bank/data")
    assert len(cluster.json("volume", "list-backups", "bank/data")) == 3
    cluster.dray("volume", "restore", "bank/data", "--at", backup["id"], "--into", "copy", "--yes")
    assert _read_words(cluster, "copy/data:/word") == ["old"]


def _read_words(cluster: MixedCluster, source: str) -> list[str]:
    """Return the words of a file in a volume."""
    copy = cluster.lab.directory / "words"
    cluster.dray("volume", "cp", source, str(copy))
    return copy.read_text().split()
