"""Computes the metrics of the whole cluster from the leader's state."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from dray.cluster.metrics import MetricSpec, Sample
from dray.model import JOB_KINDS, ServiceKey
from dray.scheduler.features.volumes.core.backups.status import (
    describe_protected_volumes,
    describe_targets,
)
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.store.core.records import RunVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Problem, SlotState

_SERVICE: Final = ("project", "service")
_VOLUME: Final = ("project", "volume", "target")

_PROBLEM: Final = MetricSpec(
    "dray_problem",
    "1 for each problem that has lasted long enough for an alert, also if it is silenced.",
    ("kind", "project", "subject"),
)
_PROBLEMS: Final = MetricSpec(
    "dray_problems", "Number of problems that have lasted long enough for an alert."
)
_NODE_READY: Final = MetricSpec("dray_cluster_node_ready", "1 while a node is ready.", ("node",))
_PREVIEW: Final = MetricSpec("dray_preview", "1 for each project that is a preview.", ("project",))
_DESIRED: Final = MetricSpec(
    "dray_service_replicas_desired",
    "Replicas that should run, without those that have completed or are scaled to zero.",
    _SERVICE,
)
_READY: Final = MetricSpec(
    "dray_service_replicas_ready", "Replicas that run and pass their health check.", _SERVICE
)
_UNKNOWN: Final = MetricSpec(
    "dray_service_replicas_unknown", "Replicas whose node does not report.", _SERVICE
)
_JOB_TASKS: Final = MetricSpec(
    "dray_job_tasks", "Tasks of a job without a schedule, by state.", (*_SERVICE, "state")
)
_RUN_ENDED: Final = MetricSpec(
    "dray_job_last_run_timestamp_seconds", "When a scheduled job's last run ended.", _SERVICE
)
_RUN_EXIT_CODE: Final = MetricSpec(
    "dray_job_last_run_exit_code",
    "Exit code of a scheduled job's last run; 0: it succeeded.",
    _SERVICE,
)
_RUN_DURATION: Final = MetricSpec(
    "dray_job_last_run_duration_seconds", "How long a scheduled job's last run took.", _SERVICE
)
_RUN_SUCCEEDED: Final = MetricSpec(
    "dray_job_last_success_timestamp_seconds",
    "When a scheduled job's last successful run ended; 0: none of the kept runs succeeded.",
    _SERVICE,
)
_BACKUP_SUCCEEDED: Final = MetricSpec(
    "dray_backup_last_success_timestamp_seconds",
    "When a volume's last successful backup began; 0: it has none.",
    _VOLUME,
)
_BACKUP_FAILURES: Final = MetricSpec(
    "dray_backup_failures", "Failed backups since the last successful one.", _VOLUME
)
_BACKUP_VERIFIED: Final = MetricSpec(
    "dray_backup_last_verification_timestamp_seconds",
    "When a volume's last successful verification began; 0: it has none.",
    _VOLUME,
)
_CLUSTER_BACKUP: Final = MetricSpec(
    "dray_cluster_backup_last_success_timestamp_seconds",
    "When the last successful backup of the cluster's state to a target began; 0: it has none.",
    ("target",),
)

METRICS: Final = (
    *(_PROBLEM, _PROBLEMS, _NODE_READY, _PREVIEW, _DESIRED, _READY, _UNKNOWN),
    *(_JOB_TASKS, _RUN_ENDED, _RUN_EXIT_CODE, _RUN_DURATION, _RUN_SUCCEEDED),
    *(_BACKUP_SUCCEEDED, _BACKUP_FAILURES, _BACKUP_VERIFIED, _CLUSTER_BACKUP),
)


def list_cluster_samples(state: ClusterState, problems: Iterable[Problem]) -> list[Sample]:
    """Return the cluster's samples; none unless the state is the leader's."""
    if state.leader_state is None:
        return []
    lasting = [problem for problem in problems if not problem.ended_unix_s]
    ready = {record.node_id for record in state.ready_nodes()}
    nodes = state.snapshot.nodes.values()
    previews = filter(state.snapshot.is_preview, state.snapshot.syncs)
    return [
        *(Sample(_PROBLEM, (item.kind, item.project, item.subject), 1) for item in lasting),
        Sample(_PROBLEMS, (), len(lasting)),
        *(Sample(_NODE_READY, (node.name,), int(node.node_id in ready)) for node in nodes),
        *(Sample(_PREVIEW, (project,), 1) for project in previews),
        *_list_service_samples(state),
        *_list_run_samples(state.snapshot),
        *_list_backup_samples(state.snapshot),
    ]


def _list_service_samples(state: ClusterState) -> Iterator[Sample]:
    for key, record in state.snapshot.services.items():
        labels = (key.project, key.service)
        if record.spec.dray.schedule or record.spec.dray.run is not None:
            continue  # each run is a service with a new name
        if record.spec.mode.kind in JOB_KINDS:
            counts = {item.state: item.count for item in state.count_slots([key])}
            for slot_state in SlotState:
                name = slot_state.name.lower()
                yield Sample(_JOB_TASKS, (*labels, name), counts.get(slot_state, 0))
        else:
            desired, ready, unknown = state.count_replicas(key)
            yield Sample(_DESIRED, labels, desired)
            yield Sample(_READY, labels, ready)
            yield Sample(_UNKNOWN, labels, unknown)


def _list_run_samples(snapshot: Snapshot) -> Iterator[Sample]:
    runs_by_job: dict[ServiceKey, list[RunVerdict]] = {}
    for (key, _), verdict in snapshot.run_verdicts.items():
        if (record := snapshot.services.get(key)) is not None and record.spec.dray.schedule:
            runs_by_job.setdefault(key, []).append(verdict)
    for key, runs in runs_by_job.items():
        labels, last = (key.project, key.service), max(runs, key=lambda run: run.run.number)
        duration_s = last.ended_unix_s - (last.started_unix_s or last.ended_unix_s)
        successes = (run.ended_unix_s for run in runs if not run.exit_code)
        yield Sample(_RUN_ENDED, labels, last.ended_unix_s)
        yield Sample(_RUN_EXIT_CODE, labels, last.exit_code)
        yield Sample(_RUN_DURATION, labels, max(0.0, duration_s))
        yield Sample(_RUN_SUCCEEDED, labels, max(successes, default=0.0))


def _list_backup_samples(snapshot: Snapshot) -> Iterator[Sample]:
    for volume in describe_protected_volumes(snapshot, "", {}):
        labels = (volume.project, volume.volume, volume.target)
        yield Sample(_BACKUP_SUCCEEDED, labels, volume.backups.succeeded_unix_s)
        yield Sample(_BACKUP_FAILURES, labels, volume.backups.failures)
        yield Sample(_BACKUP_VERIFIED, labels, volume.verifications.succeeded_unix_s)
    for target in describe_targets(snapshot):
        yield Sample(_CLUSTER_BACKUP, (target.name,), target.cluster_backups.succeeded_unix_s)
