"""A backup counts only if it is made, and would survive the loss of the volume."""

from dataclasses import replace

import pytest

from dray.model import BackupPolicy
from dray.scheduler.features.risks.core.prediction import predict_risks
from dray.scheduler.features.risks.core.rehearsal import run_steps
from dray.scheduler.features.volumes.core.problems import list_backup_symptoms
from dray.scheduler.store.core.volume_records import BackupStatus, BackupTargetRecord
from dray.views import BackupTargetSpec, RunHistory
from tests.support.builders import a_slot, a_task, node_id
from tests.unit.scheduler.features.risks.cluster import Cluster
from tests.unit.scheduler.features.volumes.builders import cluster, service


@pytest.mark.parametrize("task_count", [0, 1])
def test_a_scheduled_backup_of_an_unpinned_volume_is_a_problem_once_a_task_exists(task_count):
    """Before the first task, there is nothing to back up."""
    snapshot = cluster(service(), tasks={1: [a_task(1, a_slot(1, "db"))] * task_count}).snapshot
    project = snapshot.projects["shop"]
    spec = replace(project.spec, backups=(BackupPolicy("data", "s3", "0 3 * * *"),))
    snapshot = replace(
        snapshot,
        projects={"shop": replace(project, spec=spec)},
        volume_pins={},
        backup_targets={"s3": BackupTargetRecord("s3", BackupTargetSpec("s3://bucket"), b"")},
    )
    subjects = [symptom.problem.subject for symptom in list_backup_symptoms(snapshot, 0.0)]
    assert subjects == ["shop/data"] * task_count


@pytest.mark.parametrize(
    ("url", "survives"),
    [("s3://bucket", True), ("node://n2/b", True), ("node://n1/b", False), ("/backups", False)],
)
def test_a_volume_risk_mentions_the_last_backup_only_if_stored_off_its_node(url, survives):
    """A directory that is no network share is on the volume's own node."""
    base = Cluster().run("db", 1, data=True)._index(None, {})
    (key,) = base.snapshot.volume_pins
    status = BackupStatus("shop", key.volume, url, backups=RunHistory(succeeded_unix_s=5.0))
    names = {"n1": node_id(1), "n2": node_id(2)}
    base.snapshot = replace(base.snapshot, backup_statuses={key: status}, node_names=names)
    (effect,) = (risk.effect for risk in run_steps(predict_risks(base)) if risk.kind == "volume")
    assert ("last backup" in effect) is survives
