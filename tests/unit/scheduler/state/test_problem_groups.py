"""One cause is one problem, below the sites that it takes down; warnings change no verdict."""

from __future__ import annotations

import math
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from dray.cli.views.diagnosis import diagnosis_to_json
from dray.cli.views.status_and_explain import StatusView
from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    BackupPolicy,
    Dependency,
    Fault,
    FaultKind,
    Health,
    Mount,
    MountKind,
    NodeCondition,
    ProjectSpec,
    TaskPorts,
)
from dray.scheduler.features.alerts.core.messages import build_message
from dray.scheduler.features.alerts.core.tracking import ProblemTracker
from dray.scheduler.features.alerts.dispatcher import AlertDispatcher
from dray.scheduler.features.alerts.loop import list_symptoms
from dray.scheduler.features.risks.feature import _digest_layout, _Prediction
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.server import FEATURES
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.alert_records import AlertTargetRecord, ProblemLog
from dray.scheduler.store.core.records import ProjectRecord, RolloutVerdict, VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import LostWrites, VolumeReplication
from dray.views import AlertTarget, EtcdStatus, GetStatusResponse, Problem, RolloutState, Verdict
from tests.support.builders import (
    a_key,
    a_node,
    a_port,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
    task_id,
)

NOW_S = 1_700_000_000.0
DOWN = NodeCondition.DOWN
RUNNING = AttemptReport(task_id(1), 1, AttemptState.RUNNING, started_unix_s=NOW_S - 900)
CRASHED = replace(RUNNING, state=AttemptState.FAILED, exit_code=1, reason="connection refused")
ETCD = [EtcdStatus(f"{an_info(n).advertise_address}:7404", n != 2) for n in (1, 2, 3)]


def build_shop(web=RUNNING, depends_on=("db",), **second):
    """Return shop/web on n1, and shop/db with its data on n2, whose observation is `second`."""
    container = replace(
        a_service().task.container, mounts=(Mount(MountKind.BIND, "/srv/db", "/data"),)
    )
    specs = [
        replace(
            a_service(replicas=1, ports=(a_port(80, 8080),)),
            depends_on=tuple(map(Dependency, depends_on)),
        ),
        a_service("db", replicas=1, container=container),
    ]
    tasks = {1: [a_task(1, a_slot(1))], 2: [a_task(2, a_slot(1, service="db"))]}
    nodes = {node_id(n): NodeObservation(NodeCondition.READY, 0.0, an_info(n)) for n in (1, 2)}
    nodes[node_id(2)] = replace(nodes[node_id(2)], **second)
    pin, notes = VolumePin("shop", "/srv/db", node_id(2)), {}
    if second.get("condition") is DOWN:
        pin = replace(pin, replication=VolumeReplication(is_pooled=True, problem="too old"))
        volume = reasons.AbsentVolume("shop/data", "n2", reasons.Absence.NODE_DOWN)
        notes["shop/db"] = (reasons.VolumeLost("db", volume, ("n1",), "", None, "", False, False),)
    snapshot = a_snapshot(list(map(a_record, specs)), tasks)
    snapshot = replace(
        snapshot,
        projects={"shop": ProjectRecord(ProjectSpec("shop"))},
        volume_pins={VolumeKey("shop", pin.volume): pin},
    )
    reports = {task_id(1): web, task_id(2): replace(RUNNING, task_id=task_id(2))}
    memory = LeaderState(ObservedState(nodes, reports), planning_notes=notes)
    return ClusterState(snapshot, TaskIndex(snapshot), memory, NOW_S)


def run_diagnosis(state, etcd=(), **options):
    """Return the diagnosis from all features."""
    return diagnose(state, list_symptoms(FEATURES, state, etcd), (), **options)


def show(diagnosis):
    """Return the lines of `dray status` above its facts."""
    lines = StatusView(GetStatusResponse(), 0.0, diagnosis=diagnosis).lines()
    return lines[: lines.index("")]


def list_causes(diagnosis):
    """Return the subjects of the problems that follow from no other."""
    return [problem.subject for problem in diagnosis.problems if not problem.caused_by]


@pytest.mark.parametrize("depends_on", [("db",), ()])
def test_a_dead_host_is_one_problem_with_all_the_advice(depends_on):
    """The database is its first consequence, and JSON still has an entry for each."""
    diagnosis = run_diagnosis(build_shop(CRASHED, depends_on, condition=DOWN), ETCD)
    lines = show(diagnosis)
    assert lines[:2] == ["Not healthy: 1 problem. Down: shop/web:8080", "node n2 is down"]
    effects = [line for line in lines if line.startswith("  Effect:")]
    assert "shop/db waits for its data" in effects[0]
    cause, *others = diagnosis_to_json(diagnosis)["problems"]
    assert [item["command"] for item in cause["actions"]] == ["", "dray volume failover shop"]
    assert [item["kind"] for item in others] == ["replicas", "replicas", "quorum", "replication"]
    for item in others:
        assert (item["caused_by"], item["actions"], item["next_step"]) == ("node-down n2", [], "")


def test_a_site_that_still_runs_is_only_affected_by_its_database():
    """It may serve some pages without it."""
    assert show(run_diagnosis(build_shop(condition=DOWN)))[0].endswith(". Affected: shop/web:8080")


def test_a_release_that_never_listens_is_a_problem_after_90_s():
    """Its container runs, but the site is down."""
    state = build_shop(replace(RUNNING, health=Health.STARTING, ports=TaskPorts((), (80,))))
    symptoms = [item for item in list_symptoms(FEATURES, state, ()) if item.topic == "replicas"]
    assert min(item.grace_s for item in symptoms) == 90.0
    assert run_diagnosis(state).verdict is not run_diagnosis(build_shop()).verdict


def test_a_site_that_never_listens_after_a_crash_is_a_problem_after_90_s():
    """The cause is that it does not listen, not the crash before."""
    deaf = replace(RUNNING, attempt=2, health=Health.STARTING, ports=TaskPorts((), (80,)))
    state = build_shop(replace(deaf, restarts=1, short_runs_s=(15.0,)))
    with mock.patch.object(ClusterState, "list_earlier_attempts", return_value=(CRASHED,)):
        symptoms = [item for item in list_symptoms(FEATURES, state, ()) if item.topic == "replicas"]
    assert min(item.grace_s for item in symptoms) == 90.0
    assert symptoms[0].problem.headline == "shop/web does not listen since its restart"


def test_an_effect_that_outlives_its_node_s_outage_is_sent_again_once():
    """Otherwise the last alert would say that all is resolved."""
    tracker, problem = ProblemTracker(), Problem("replicas", "shop/db", message="its node is down")
    effect = Symptom("replicas", 0.0, problem, needed_nodes=("n2",))
    own = Symptom("replicas", 0.0, replace(problem, message="its volume is gone"))
    log, sent = ProblemLog(), []
    for at_s in range(0, 300, 10):
        log = tracker.advance(log, [effect if at_s < 100 else own], at_s, NOW_S + at_s)
        (item,) = log.problems
        sent += [] if item.notified else [(at_s, item.problem.message)]
        log = ProblemLog((replace(item, notified=("chat",)),))
    assert sent == [(0, "its node is down"), (120, "its volume is gone")]


def test_a_host_that_responds_is_not_called_down():
    """Its database may still write, so neither a failover nor its removal is suggested."""
    diagnosis = run_diagnosis(build_shop(condition=DOWN, is_host_up=True))
    assert any("shop/db may still run" in line for line in show(diagnosis))
    cause = diagnosis.problems[0]
    assert cause.headline == "dray on n2 is down, but its host responds"
    assert cause.cause.startswith("its daemon has stopped or hangs")
    assert not any("switch it off" in action.purpose for action in cause.actions)
    assert [action.command for action in cause.actions] == ["dray node doctor"]


def test_failures_that_a_dead_host_does_not_explain_keep_their_own_place():
    """These are an earlier crash, a missing image, and the etcd server of another host."""
    since = {("replicas", "shop/web"): NOW_S - 600}
    earlier = run_diagnosis(build_shop(CRASHED, condition=DOWN), since_by_key=since)
    pulling = replace(RUNNING, state=AttemptState.PULLING, reason="denied")
    for diagnosis in (earlier, run_diagnosis(build_shop(pulling, condition=DOWN))):
        assert list_causes(diagnosis) == ["shop/web", "n2"]  # the first takes the site down
    etcd = [replace(server, is_healthy=server is not ETCD[2]) for server in ETCD]
    assert list_causes(run_diagnosis(build_shop(condition=DOWN), etcd)) == ["n2", "etcd"]


def test_a_project_that_sees_no_nodes_gets_the_advice_with_its_database():
    """A tenant's diagnosis is like that."""
    diagnosis = run_diagnosis(build_shop(CRASHED, condition=DOWN), is_wanted=lambda p: p.service)
    assert list_causes(diagnosis) == ["shop/db"]
    assert diagnosis.problems[0].actions[1].command == "dray volume failover shop"


def test_alerts_group_late_consequences_and_ends_below_their_cause():
    """A webhook gets each start and each end once."""
    state, tracker, log = build_shop(CRASHED, condition=DOWN), ProblemTracker(), ProblemLog()
    dispatcher = AlertDispatcher(SimpleNamespace(clock=None), None)
    dispatcher.symptoms = list_symptoms(FEATURES, state, ETCD)
    delivery = SimpleNamespace(cause_by_key={}, record=AlertTargetRecord(AlertTarget()))

    def write(news, known=()):
        problems, causes = dispatcher._diagnose(state, delivery, news, known)
        return build_message(problems, "n1", known_causes=causes)

    for now_s in (0, 60):
        log = tracker.advance(log, dispatcher.symptoms, now_s, NOW_S + now_s)
    late = [item for item in log.problems if item.problem.service == "web"]
    early = [item for item in log.problems if item not in late]
    for message, effects, entries in ((write(early), 3, 4), (write(late, early), 1, 1)):
        assert (message.title, len(message.problems)) == ("dray: n2 (node-down)", entries)
        assert (message.text.count("Next:"), message.text.count("Effect:")) == (1, effects)
    assert message.text.startswith("Down: shop/web:8080\n")
    for now_s in (70, 110):
        log = tracker.advance(log, (), now_s, NOW_S + now_s)
    message = write(log.problems)
    assert (message.title, len(message.problems)) == ("dray resolved: n2 (node-down)", 5)


@pytest.mark.parametrize("target", ["offsite", ""], ids=["policy", "opt-out"])
def test_a_database_without_a_backup_stands_beside_the_verdict(target):
    """Other data does not."""
    assert not run_diagnosis(build_shop()).warnings
    state = build_shop(database_volumes=frozenset({"/srv/db"}))
    diagnosis = run_diagnosis(state)
    assert diagnosis.verdict is Verdict.HEALTHY
    assert show(diagnosis)[1].endswith("/srv/db has no scheduled backup")
    project = state.snapshot.projects["shop"]
    spec = replace(project.spec, backups=(BackupPolicy("/srv/db", target),))
    snapshot = replace(state.snapshot, projects={"shop": replace(project, spec=spec)})
    assert not run_diagnosis(replace(state, snapshot=snapshot)).warnings


@pytest.mark.parametrize(
    ("found_ago_s", "words"), [(800, "will lose its"), (1_000, "has lost its")]
)
def test_a_database_in_a_container_that_is_younger_than_its_problem_was_lost(found_ago_s, words):
    """The container was created 900 s ago."""
    database = LayerDatabase(path="/app/a.db", engine="SQLite")
    layer = TaskLayer(task_id(2), databases=(database,), created_unix_s=NOW_S - 900)
    state = build_shop(layers={task_id(2): layer})
    symptoms = list_symptoms(FEATURES, state, ())
    log = ProblemTracker().advance(ProblemLog(), symptoms, 0.0, NOW_S - found_ago_s)
    state = replace(state, snapshot=replace(state.snapshot, problem_log=log))
    assert run_diagnosis(state).problems[0].headline.startswith(f"shop/db {words}")


def test_cached_risks_are_not_shown_after_a_node_is_lost():
    """`dray status` falls back on them when a prediction takes too long."""
    prediction = _Prediction(0.0, _digest_layout(build_shop()), [])
    assert prediction.is_current(build_shop(), 60.0)
    assert not prediction.is_current(build_shop(condition=DOWN), 60.0)


def test_the_lost_writes_of_one_failover_are_one_problem_for_each_project():
    """Other nodes and times stay apart, and dismissing one volume does not hide the others."""
    loss = LostWrites(1, "n2", NOW_S - 60, NOW_S - 50)
    losses = {
        ("shop", "uploads"): replace(loss, since_unix_s=NOW_S - 59),
        ("shop", "data"): loss,
        ("shop", "earlier"): LostWrites(1, "n2", NOW_S - 900, NOW_S - 890),
        ("shop", "elsewhere"): replace(loss, node_name="n3"),
        ("blog", "data"): loss,
    }

    def find_links():
        state, pins = build_shop(), {}
        for key, item in losses.items():
            replication = VolumeReplication(lost_writes=(item,))
            pins[VolumeKey(*key)] = VolumePin(*key, node_id(1), replication=replication)
        state = replace(state, snapshot=replace(state.snapshot, volume_pins=pins))
        problems = run_diagnosis(state).problems
        assert len(problems) == len(losses)
        return {problem.subject: problem.caused_by for problem in problems if problem.caused_by}

    assert find_links() == {"shop/uploads": "volume shop/data"}
    del losses["shop", "data"]
    assert find_links() == {}


def diagnose_with_errors(state):
    """Return the diagnosis while some requests to shop/web fail."""
    problem = Problem("route", "shop/web", "shop", "web")
    errors = Symptom("errors", math.inf, problem, is_warning=True)
    errors = replace(errors, may_follow_update=True, may_follow_dependency=True)
    return diagnose(state, [*list_symptoms(FEATURES, state, ()), errors], ())


@pytest.mark.parametrize(("ago_s", "warnings"), [(20, 0), (600, 1)])
def test_a_dead_host_is_still_one_problem_after_its_failover(ago_s, warnings):
    """The lost writes come first, with their times. Much later errors have another cause."""
    state, loss = build_shop(condition=DOWN), LostWrites(1, "n2", NOW_S - 660, NOW_S - 650)
    pin = replace(
        VolumePin("shop", "data", node_id(1)),
        since_unix_s=NOW_S - ago_s,
        stale_copies=(VolumeCopy(node_id(2), "n2", 1),),
        replication=VolumeReplication(is_pooled=True, problem="no manager", lost_writes=(loss,)),
    )
    tasks = {1: [a_task(1, a_slot(1)), a_task(2, a_slot(1, service="db"))], 2: []}
    snapshot = replace(
        state.snapshot,
        assignments=a_snapshot(list(state.snapshot.services.values()), tasks).assignments,
        volume_pins={VolumeKey("shop", "data"): pin},
    )
    memory = LeaderState(state.leader_state.observed)
    diagnosis = diagnose_with_errors(ClusterState(snapshot, TaskIndex(snapshot), memory, NOW_S))
    assert (list_causes(diagnosis), len(diagnosis.warnings)) == (["n2"], warnings)
    assert len(diagnosis.problems) == 4 - warnings
    assert "what was written between" in next(line for line in show(diagnosis) if "Effect" in line)
    assert diagnosis.problems[0].actions[0].purpose == "bring n2 back, to recover its last writes"
    alone = run_diagnosis(
        ClusterState(snapshot, TaskIndex(snapshot), memory, NOW_S),
        is_wanted=lambda p: p.kind == "volume",
    )
    assert [step.command for step in alone.problems[0].actions] == [
        "",
        "dray volume dismiss shop",
    ]


def test_errors_stand_below_the_dead_host_or_the_paused_update_that_explains_them():
    """Without a cause, they change no verdict."""
    state = build_shop()
    assert diagnose_with_errors(state).verdict is Verdict.HEALTHY
    rollouts = {a_key(): RolloutVerdict(a_key(), RolloutState.PAUSED, 1, 2)}
    paused = replace(state, snapshot=replace(state.snapshot, rollouts=rollouts))
    for given, cause in (
        (build_shop(condition=DOWN), "node-down n2"),
        (paused, "rollout shop/web"),
    ):
        diagnosis = diagnose_with_errors(given)
        assert [item.caused_by for item in diagnosis.problems if item.kind == "route"] == [cause]
        assert not diagnosis.warnings


def test_a_drained_host_that_is_lost_before_its_data_has_left_is_one_problem():
    """Without that data, it may be switched off."""
    state = build_shop(condition=DOWN)
    drained = replace(state.snapshot.nodes[node_id(2)], availability=Availability.DRAIN)

    def find_causes(**changes):
        nodes = {**state.snapshot.nodes, node_id(2): drained}
        snapshot = replace(state.snapshot, nodes=nodes, **changes)
        changed = ClusterState(snapshot, TaskIndex(snapshot), state.leader_state, NOW_S)
        return list_causes(run_diagnosis(changed, ETCD))

    assert find_causes() == ["n2"]
    assert "n2" not in find_causes(volume_pins={})


def build_nodes(count, **observed):
    """Return a cluster without services: a ready node, and others that are observed alike."""
    numbers = range(1, count + 2)
    nodes = {node_id(n): NodeObservation(NodeCondition.READY, 0.0, an_info(n)) for n in numbers}
    nodes |= {node_id(n): replace(nodes[node_id(n)], **observed) for n in numbers[1:]}
    snapshot = a_snapshot([], {}, nodes=list(map(a_node, numbers)))
    return ClusterState(snapshot, TaskIndex(snapshot), LeaderState(ObservedState(nodes)), NOW_S)


def test_hosts_that_lose_power_together_are_one_problem():
    """JSON keeps an entry for each node, and one that was down long before stands apart."""
    since = {("node-down", "n2"): NOW_S - 600}
    diagnosis = run_diagnosis(build_nodes(4, condition=DOWN), since_by_key=since)
    assert list_causes(diagnosis) == ["n2", "n3"]
    assert [problem.node for problem in diagnosis.problems] == ["n2", "n3", "n4", "n5"]
    lines = StatusView(GetStatusResponse(), 0.0, diagnosis=diagnosis).lines()
    assert lines[0] == "Not healthy: 2 problems."
    assert "3 nodes are down: n3, n4, n5" in lines
    assert not any("Effect" in line for line in lines)


def test_two_hosts_that_are_down_keep_their_own_advice():
    """That may be chance."""
    assert list_causes(run_diagnosis(build_nodes(2, condition=DOWN))) == ["n2", "n3"]


def test_hosts_that_are_overloaded_together_are_one_line():
    """Many that boot at once share a disk or a hypervisor."""
    state = build_nodes(5, faults=(Fault(FaultKind.DAEMON_LATE, 0.0, "it runs late"),))
    (activity,) = run_diagnosis(state).activities
    assert activity.headline == "5 nodes are overloaded: n2, n3, n4, n5, n6"


def test_a_service_that_failed_before_its_node_waits_only_since_the_node_failed():
    """Its earlier crashes are no reason to show it as a second problem."""
    state = build_shop(condition=DOWN)
    symptoms = list_symptoms(FEATURES, state, ())
    starts = {item.key: NOW_S - (15 if item.absent_nodes else 240) for item in symptoms}
    problems = diagnose(state, symptoms, (), since_by_key=starts).problems
    (db,) = (problem for problem in problems if problem.subject == "shop/db")
    assert (db.since_unix_s, db.caused_by) == (NOW_S - 15, "node-down n2")
