"""The cluster's metrics, its scrape targets, and who may read them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import PermissionDenied
from dray.model import (
    ASLEEP_UNTIL_UNIX_S,
    AttemptReport,
    AttemptState,
    BackupPolicy,
    Health,
    JobRun,
    NetworkMode,
    NodeCondition,
    ProjectSpec,
    PublishedPort,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    VolumeSpec,
)
from dray.scheduler.features.monitoring.core.cluster_metrics import METRICS, list_cluster_samples
from dray.scheduler.features.monitoring.core.discovery import (
    check_may_read_metrics,
    list_node_targets,
    list_service_targets,
)
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.records import ProjectRecord, RunVerdict, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import BackupStatus, BackupTargetRecord
from dray.views import BackupTargetSpec, Problem, Role, RunHistory, User
from tests.support.builders import (
    a_key,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
    task_id,
)

RUNNING = AttemptReport(task_id(1), 1, AttemptState.RUNNING, address="10.1.0.2", started_unix_s=1)
ASLEEP = replace(RUNNING, state=AttemptState.COMPLETED, next_attempt_unix_s=ASLEEP_UNTIL_UNIX_S)
WEB = a_service(replicas=2)
SCRAPE = ("prometheus.io/scrape", "true")


def build_state(spec=WEB, report=RUNNING, condition=NodeCondition.READY, **stored):
    """Return the leader's state, with one task of shop/web on one node."""
    snapshot = replace(a_snapshot([a_record(spec)], {1: [a_task(1, a_slot(1))]}), **stored)
    node = NodeObservation(condition, 0.0, an_info(1))
    index = TaskIndex()
    index.update(snapshot)
    observed = ObservedState({node_id(1): node}, {task_id(1): report})
    return ClusterState(snapshot, index, LeaderState(observed), 1_000.0)


def read(state, problems=()):
    """Return the samples by name and labels."""
    samples = list_cluster_samples(state, problems)
    assert all(s.metric in METRICS and len(s.labels) == len(s.metric.label_names) for s in samples)
    return {(sample.metric.name, *sample.labels): sample.value for sample in samples}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, (2, 1, 0)),
        ({"report": replace(RUNNING, health=Health.STARTING)}, (2, 0, 0)),
        ({"report": replace(RUNNING, health=Health.UNHEALTHY)}, (2, 0, 0)),
        ({"report": ASLEEP}, (1, 0, 0)),
        ({"condition": NodeCondition.UNKNOWN}, (2, 0, 1)),
        ({"spec": replace(WEB, mode=ServiceMode(ServiceModeKind.GLOBAL))}, (1, 1, 0)),
    ],
)
def test_replica_gauges_count_desired_ready_and_unknown_tasks(changes, expected):
    """A replica that is scaled to zero is not missing, and an unknown one is not ready."""
    values = read(build_state(**changes))
    names = (f"dray_service_replicas_{name}" for name in ("desired", "ready", "unknown"))
    assert tuple(values[name, "shop", "web"] for name in names) == expected


def test_only_open_problems_are_exported_and_only_by_the_leader():
    """A follower exports nothing, rather than zeros."""
    lasting = Problem("replicas", "shop/web", "shop")
    problems = [lasting, Problem("disk", "host1", ended_unix_s=5.0)]
    values = read(build_state(), problems)
    assert {key: value for key, value in values.items() if key[0].startswith("dray_problem")} == {
        ("dray_problem", "replicas", "shop", "shop/web"): 1,
        ("dray_problems",): 1,
    }
    assert read(replace(build_state(), leader_state=None), problems) == {}


def test_a_scheduled_job_exports_last_run_and_last_success_metrics():
    """It has no replicas."""
    job = replace(WEB, dray=ServiceExtensions(schedule="0 3 * * *"))
    runs = {
        (a_key(), 2): RunVerdict(a_key(), JobRun("web", 2), 20.0, 21.0, 25.0, 3),
        (a_key(), 1): RunVerdict(a_key(), JobRun("web", 1), 10.0, 11.0, 12.0, 0),
    }
    values = read(build_state(job, run_verdicts=runs))
    assert {key[0]: value for key, value in values.items() if key[1:] == ("shop", "web")} == {
        "dray_job_last_run_timestamp_seconds": 25.0,
        "dray_job_last_run_exit_code": 3,
        "dray_job_last_run_duration_seconds": 4.0,
        "dray_job_last_success_timestamp_seconds": 12.0,
    }


def test_a_volume_exports_last_backup_failure_count_and_verification_metrics():
    """A verification that never ran has the time 0."""
    key, history = VolumeKey("shop", "shop_data"), RunHistory(50.0, 60.0, 2, "no space")
    volumes, policies = (VolumeSpec("data", "shop_data"),), (BackupPolicy("data", "s3", "@daily"),)
    state = build_state(
        projects={"shop": ProjectRecord(ProjectSpec("shop", volumes=volumes, backups=policies))},
        volume_pins={key: VolumePin("shop", "shop_data", node_id(1), is_made=True)},
        backup_targets={"s3": BackupTargetRecord("s3", BackupTargetSpec("s3://b"), b"")},
        backup_statuses={key: BackupStatus("shop", "shop_data", "s3://b", 1.0, history)},
    )
    values = read(state)
    assert {key[0]: values[key] for key in values if key[1:] == ("shop", "data", "s3")} == {
        "dray_backup_last_success_timestamp_seconds": 50.0,
        "dray_backup_failures": 2,
        "dray_backup_last_verification_timestamp_seconds": 0.0,
    }


def test_an_unscheduled_job_exports_task_counts_by_state():
    """States without a task are zero."""
    job = replace(WEB, mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    values = read(build_state(job))
    states = ("running", "failed")
    assert [values["dray_job_tasks", "shop", "web", state] for state in states] == [1, 0]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"labels": (("prometheus.io/scrape", "false"),)}, []),
        ({"labels": (SCRAPE,)}, ["10.1.0.2:80"]),
        ({"labels": (SCRAPE,), "ports": (PublishedPort(8000, 80),)}, ["10.1.0.2:8000"]),
        ({"labels": (SCRAPE, ("prometheus.io/port", "9100"))}, ["10.1.0.2:9100"]),
        ({"labels": (SCRAPE, ("prometheus.io/port", "65536"))}, []),
        ({"labels": (SCRAPE, ("prometheus.io/port", "80@example.test"))}, []),
        (
            {"labels": (SCRAPE,), "task": replace(WEB.task, network_mode=NetworkMode.HOST)},
            [f"{an_info(1).advertise_address}:80"],
        ),
    ],
)
def test_prometheus_labels_select_the_scrape_port_on_the_tasks_own_address(changes, expected):
    """A label cannot lead Prometheus to another host."""
    groups = list_service_targets(build_state(replace(WEB, **changes)))
    assert [target for group in groups for target in group["targets"]] == expected


def test_a_task_that_is_scaled_to_zero_is_not_scraped():
    """A scrape would wake it."""
    assert list_service_targets(build_state(replace(WEB, labels=(SCRAPE,)), ASLEEP)) == []


def test_a_down_node_stays_a_scrape_target_and_reports_ready_0():
    """Its `up` becomes 0 instead of vanishing."""
    state = build_state(condition=NodeCondition.DOWN)
    name = state.snapshot.nodes[node_id(1)].name
    assert f"/nodes/{name}/metrics" in [
        group["labels"]["__metrics_path__"] for group in list_node_targets(state)
    ]
    assert read(state)["dray_cluster_node_ready", name] == 0


def test_a_task_reads_metrics_only_if_opted_in_from_its_node_and_not_a_tenants():
    """Another node cannot ask in its name, and a tenant in its project ends the access."""
    container = replace(WEB.task.container, read_metrics=True)
    snapshot = build_state(replace(WEB, task=replace(WEB.task, container=container))).snapshot
    check_may_read_metrics(snapshot, node_id(1), task_id(1))
    shared = replace(snapshot, users={"ann": User("ann", Role.TENANT, projects=("shop",))})
    for refused, node, task in (
        (build_state().snapshot, 1, 1),
        (snapshot, 2, 1),
        (snapshot, 1, 2),
        (shared, 1, 1),
    ):
        with pytest.raises(PermissionDenied):
            check_may_read_metrics(refused, node_id(node), task_id(task))
