"""Each bad state of a cluster is a symptom of its kind; what passes by itself has a long grace."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    BackupPolicy,
    Fault,
    FaultKind,
    Health,
    JobRun,
    NodeCondition,
    NodeUsage,
    ProjectSpec,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    VolumeSpec,
)
from dray.scheduler.features.alerts.core.tracking import ProblemTracker, RelapseWatch
from dray.scheduler.features.alerts.loop import list_symptoms
from dray.scheduler.features.volumes.core import problems
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.server import FEATURES
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.alert_records import ProblemLog
from dray.scheduler.store.core.records import (
    CronVerdict,
    NodeVerdict,
    ProjectRecord,
    RolloutVerdict,
    RunVerdict,
    SyncRecord,
    VolumePin,
)
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import (
    BackupStatus,
    BackupTargetRecord,
    VolumeReplication,
)
from dray.views import BackupTargetSpec, EtcdStatus, RolloutState, RunHistory, SyncSpec
from tests.support.builders import (
    a_key,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_id,
    an_info,
    node_id,
    task_id,
)

NOW_S = 1_700_000_000.0
RUNNING = AttemptReport(task_id(1), 1, AttemptState.RUNNING, started_unix_s=NOW_S - 1)
INFO = replace(an_info(1), capacity=replace(an_info(1).capacity, disk_bytes=100))
READY = NodeObservation(NodeCondition.READY, 0.0, INFO)
DOWN = replace(READY, condition=NodeCondition.DOWN)
JOB = replace(
    a_service(replicas=1, dray=ServiceExtensions(schedule="0 3 * * *")),
    mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1),
)
DATA = VolumeKey("shop", "shop_data")


def build_state(report=RUNNING, node=READY, spec=None, pending=None, **stored):
    """Return a cluster that has shop/web with one task on one node."""
    record = replace(a_record(spec or a_service(replicas=1)), created_unix_s=NOW_S - 60)
    snapshot = replace(a_snapshot([record], {1: [a_task(1, a_slot(1))] * bool(report)}), **stored)
    observed = ObservedState({node_id(1): node}, {task_id(1): report} if report else {})
    index = TaskIndex()
    index.update(snapshot)
    memory = LeaderState(observed, pending_reasons=pending or {})
    return ClusterState(snapshot, index, memory, NOW_S)


def find(etcd=(), **given):
    """Return kind and shortest grace of the symptoms."""
    symptoms = list_symptoms(FEATURES, build_state(**given), etcd)
    return {s.problem.kind: s.grace_s for s in sorted(symptoms, key=lambda s: -s.grace_s)}


def finish_runs(*exit_codes):
    """Return the verdicts of a job's runs."""
    return {
        (a_key(), n): RunVerdict(a_key(), JobRun("web", n), 0.0, 0.0, NOW_S - 9, code)
        for n, code in enumerate(exit_codes, 1)
    }


def back_up(history, replication=None):
    """Return the records of a volume that is backed up every day."""
    policy = BackupPolicy("data", "s3", "@daily")
    spec = ProjectSpec("shop", volumes=(VolumeSpec("data", "shop_data"),), backups=(policy,))
    return {
        "projects": {"shop": ProjectRecord(spec)},
        "volume_pins": {
            DATA: VolumePin("shop", "shop_data", node_id(1), is_made=True, replication=replication)
        },
        "backup_targets": {"s3": BackupTargetRecord("s3", BackupTargetSpec("s3://b"), b"")},
        "backup_statuses": {DATA: BackupStatus("shop", "shop_data", "s3://b", 1.0, history)},
    }


def roll_out(state):
    """Return the records of an update."""
    return {"rollouts": {a_key(): RolloutVerdict(a_key(), state, 1, 2)}}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, {}),
        ({"report": replace(RUNNING, restarts=3, short_runs_s=(1.0,) * 3)}, {"crash-loop": 15}),
        ({"report": replace(RUNNING, health=Health.UNHEALTHY)}, {"replicas": 30}),
        ({"report": replace(RUNNING, state=AttemptState.PULLING)}, {"replicas": 600}),
        ({"report": None}, {"replicas": 600}),
        (
            {"report": None, "pending": {a_slot(1): reasons.NoSuitableNode("no memory")}},
            {"replicas": 30},
        ),
        ({"report": None, "spec": a_service(replicas=0)}, {}),
        ({"node": DOWN}, {"node-down": 30, "replicas": 30}),
        ({"report": replace(RUNNING, state=AttemptState.PULLING), "nodes": {}}, {"replicas": 30}),
        ({"node": replace(DOWN, cut_off_zone="b")}, {"zone-down": 5, "replicas": 30}),
        (
            {"node": replace(READY, condition=NodeCondition.AGENT_DOWN)},
            {"node-down": 120, "replicas": 600},
        ),
        (
            {"node": DOWN, "nodes": {node_id(1): a_node(1, availability=Availability.DRAIN)}},
            {"node-down": float("inf"), "replicas": 30},  # a warning, which never alerts
        ),
        ({"node": replace(READY, usage=NodeUsage(disk_bytes=91))}, {"disk": 60}),
        ({"node": replace(READY, faults=(Fault(FaultKind.CLOCK_OFF, 0.0, "x"),))}, {"node": 60}),
        ({"etcd": [EtcdStatus("a", True), EtcdStatus("b", True), EtcdStatus("c")]}, {"quorum": 30}),
        (roll_out(RolloutState.RUNNING), {}),
        (roll_out(RolloutState.ROLLED_BACK), {"rollout": 0}),
        ({"spec": JOB, "report": None, "run_verdicts": finish_runs(0, 1)}, {"job": 0}),
        ({"spec": JOB, "report": None, "run_verdicts": finish_runs(1, 0)}, {}),
        (
            {
                "spec": JOB,
                "report": None,
                "cron_verdicts": {a_key(): CronVerdict(a_key(), NOW_S, skipped_unix_s=NOW_S)},
            },
            {"job": 0},
        ),
        (back_up(RunHistory(NOW_S - 6 * 3_600)), {}),
        (back_up(RunHistory(NOW_S - 3 * 86_400)), {"backup": 120}),
        (back_up(RunHistory(NOW_S, NOW_S, 1, "full")), {"backup": 120}),
        (back_up(RunHistory(NOW_S), VolumeReplication(True, problem="old")), {"replication": 0}),
    ],
)
def test_each_bad_state_gives_exactly_its_symptoms(given, expected):
    """Nothing else is reported."""
    assert find(**given) == expected


def test_a_zone_that_is_cut_off_is_one_problem():
    """A service that still has a replica elsewhere adds none at once."""
    tasks = {number: [a_task(number, a_slot(number))] for number in (1, 2, 3)}
    snapshot = a_snapshot([a_record(a_service(replicas=3))], tasks)
    lost = replace(DOWN, cut_off_zone="b")
    observed = ObservedState(
        {node_id(1): READY, node_id(2): lost, node_id(3): lost},
        {task_id(number): replace(RUNNING, task_id=task_id(number)) for number in tasks},
    )
    index = TaskIndex()
    index.update(snapshot)
    symptoms = list_symptoms(
        FEATURES, ClusterState(snapshot, index, LeaderState(observed), NOW_S), ()
    )
    found = {(symptom.problem.subject, symptom.grace_s) for symptom in symptoms}
    assert (len(symptoms), found) == (2, {("zone b", 5), ("shop/web", 600)})


def test_a_check_that_crashes_stops_no_other(monkeypatch):
    """It is reported itself."""
    monkeypatch.setattr(problems, "list_backup_symptoms", lambda *_: 1 / 0)
    assert find(node=DOWN).keys() == {"cluster", "node-down", "replicas"}


def test_a_crash_loop_resolves_once_a_task_runs_longer_than_the_crashed_runs():
    """A task that has moved has no history. Runs of 70 s call for 108 s."""
    tracker, watch, log, now_s = ProblemTracker(), RelapseWatch(), ProblemLog(), 0.0

    def poll(report, **given):
        nonlocal log, now_s
        state = build_state(report, **given)
        for _ in range(4):
            now_s += 20.0
            symptoms = list_symptoms(FEATURES, state, ()) + watch.list_symptoms(state, log.problems)
            log = tracker.advance(log, symptoms, now_s, NOW_S)
        return [(item.problem.kind, bool(item.problem.ended_unix_s)) for item in log.problems]

    looping = replace(RUNNING, restarts=3, short_runs_s=(70.0,) * 3)
    assert poll(looping) == poll(None) == [("crash-loop", False)]
    assert poll(replace(RUNNING, started_unix_s=NOW_S - 100)) == [("crash-loop", False)]
    assert poll(replace(RUNNING, started_unix_s=NOW_S - 110)) == [("crash-loop", True)]
    assert poll(RUNNING) == [("crash-loop", True)]
    assert poll(looping)[1:] == [("crash-loop", False)]
    assert poll(None, services={})[1:] == [("crash-loop", True)]


@pytest.mark.parametrize(
    ("schedule", "age_s", "is_reported"),
    [
        ("@every 30s", 300, False),
        ("@every 30s", 700, True),
        ("0 3 * * *", 86_400, False),
        ("0 3 * * *", 2 * 86_400, True),
    ],
)
def test_a_hanging_cron_run_is_reported_once_scheduled_runs_are_missed(
    schedule, age_s, is_reported
):
    """One late run is what `overlap: wait` asks for."""
    job = replace(JOB, dray=ServiceExtensions(schedule=schedule))
    run = replace(JOB, name="web-run-1", dray=ServiceExtensions(run=JobRun("web", 1)))
    services = {
        a_key(): a_record(job),
        replace(a_key(), service=run.name): replace(a_record(run), created_unix_s=NOW_S - age_s),
    }
    waiting = {a_key(): CronVerdict(a_key(), NOW_S, waits_unix_s=NOW_S)}
    symptoms = list_symptoms(
        FEATURES, build_state(None, services=services, cron_verdicts=waiting), ()
    )
    assert any("runs are missed: run 1" in s.problem.message for s in symptoms) == is_reported


@pytest.mark.parametrize("state", [RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK])
def test_a_failed_rollouts_message_says_that_it_was_rolled_back(state):
    """Before the colon, where a target without logs gets it too."""
    (symptom,) = list_symptoms(FEATURES, build_state(**roll_out(state)), ())
    assert symptom.problem.message.partition(": ")[0].endswith("rolled back")


def list_first_problems(state):
    """Return the kinds of the problems that a new leader opens at its first poll."""
    log = ProblemTracker().advance(ProblemLog(), list_symptoms(FEATURES, state, ()), 0.0, NOW_S)
    return [item.problem.kind for item in log.problems]


@pytest.mark.parametrize(
    ("node", "down_s", "term_s", "is_open"),
    [
        (NodeObservation(NodeCondition.UNKNOWN, NOW_S), 31, 1, True),
        (NodeObservation(NodeCondition.UNKNOWN, NOW_S), 10, 1, False),
        (NodeObservation(NodeCondition.UNKNOWN, NOW_S), None, 60, False),
        (NodeObservation(NodeCondition.DOWN, NOW_S), None, 60, True),
        (DOWN, None, 60, False),
    ],
)
def test_a_nodes_downtime_counts_across_a_leader_change(node, down_s, term_s, is_open):
    """From the stored verdict, or from the election if the node has not connected since."""
    verdicts = {node_id(1): NodeVerdict(node_id(1), NOW_S - down_s)} if down_s else {}
    leader = SimpleNamespace(record=SimpleNamespace(since_unix_s=NOW_S - term_s))
    state = build_state(node=node, node_verdicts=verdicts, leader=leader)
    assert ("node-down" in list_first_problems(state)) == is_open


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, {}),
        ({"problem": "the server refuses the key"}, {"sync": 300.0}),
        ({"head_commit": "a" * 40}, {"sync": 600.0}),
        ({"head_commit": "a" * 40, "is_paused": True}, {}),
    ],
)
def test_a_sync_that_fails_or_lags_is_a_problem(changes, expected):
    """Unless a user has paused it."""
    sync = SyncRecord("shop", SyncSpec("https://git.test/shop", "main"), an_id(1), **changes)
    assert find(syncs={"shop": sync}) == expected


@pytest.mark.parametrize(("uptime_s", "expected"), [(299, {"replicas"}), (301, set())])
def test_a_recovered_container_is_watched_for_at_most_five_minutes(uptime_s, expected):
    """Runs of 500 s call for 753 s, which would count as a start that takes too long."""
    report = replace(
        RUNNING, restarts_total=2, short_runs_s=(500.0, 500.0), started_unix_s=NOW_S - uptime_s
    )
    assert find(report=report).keys() == expected
