"""A diagnosis shows a failure at once with its cause and a command, and no start as a failure."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cli.commands.status import _complete_diagnosis
from dray.cli.views.status_and_explain import ExplainView, StatusView
from dray.cluster.ingress import PROXY
from dray.cluster.port_reports import PortRefusal, ServicePorts, digest_ports
from dray.model import (
    UNPUBLISHED,
    AttemptReport,
    AttemptState,
    Availability,
    Dependency,
    EnvVar,
    Fault,
    FaultKind,
    Health,
    IngressRoute,
    Mount,
    MountKind,
    NodeCondition,
    PortProtocol,
    RevisionOutcome,
    Security,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    TaskPorts,
    TaskUsage,
)
from dray.scheduler.features.alerts.core.disclosure import omit_output
from dray.scheduler.features.alerts.core.messages import build_message
from dray.scheduler.features.alerts.core.tracking import ProblemTracker
from dray.scheduler.features.alerts.loop import list_symptoms
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.server import FEATURES
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.diagnosis import diagnose
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.route_failures import _build_dead_port_symptom
from dray.scheduler.state.core.traffic import RequestStats
from dray.scheduler.store.core.alert_records import ProblemLog
from dray.scheduler.store.core.records import RolloutVerdict, VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import (
    EtcdStatus,
    ExplainServiceResponse,
    GetStatusResponse,
    LogLine,
    Reboot,
    RebootPhase,
    RestartExplanation,
    RolloutState,
    Upgrade,
    UpgradePhase,
    Verdict,
)
from dray.views.text import format_last_output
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
READY = NodeObservation(NodeCondition.READY, 0.0, an_info(1))
RUNNING = AttemptReport(
    task_id(1), 1, AttemptState.RUNNING, started_unix_s=NOW_S - 1, since_unix_s=NOW_S - 1
)
CAUSE = "it failed with exit code 1: no such table"
CRASHED = replace(RUNNING, state=AttemptState.FAILED, exit_code=1, reason=CAUSE)
LOOPING = replace(
    CRASHED, attempt=4, restarts_total=4, short_runs_s=(1.0,) * 3, next_attempt_unix_s=NOW_S + 5
)
RESTARTED = replace(RUNNING, attempt=2, restarts_total=1, short_runs_s=(1.0,))
PULLING = replace(RUNNING, state=AttemptState.PULLING)
WEB = a_service(replicas=1, image="web:2")
PUBLISHED = a_service(replicas=1, ports=(a_port(80, 8080),))
GIVEN_UP = VolumeCopy(node_id(2), "n2", 1, is_made=True, is_given_up=True)


def build_state(report=RUNNING, node=READY, *, spec=WEB, before=None, rollout=None, **memory):
    """Return shop/web on one node; with `before`, anna has replaced that revision a minute ago."""
    revision = 2 if before else 1
    record = replace(a_record(spec), revision=revision, created_unix_s=NOW_S - 60, by="anna")
    tasks = [a_task(1, a_slot(1), revision=revision)] * bool(report)
    snapshot = replace(
        a_snapshot([record], {1: tasks}),
        revisions={(a_key(), 1): before} if before else {},
        rollouts={a_key(): RolloutVerdict(a_key(), rollout, 1, 2, message=CAUSE)}
        if rollout
        else {},
    )
    index = TaskIndex()
    index.update(snapshot)
    observed = ObservedState({node_id(1): node}, {task_id(1): report} if report else {})
    return ClusterState(snapshot, index, LeaderState(observed, **memory), NOW_S)


def build_earlier(outcome=RevisionOutcome.SERVED, spec=None):
    """Return revision 1."""
    return replace(a_record(spec or a_service(replicas=1, image="web:1")), outcome=outcome)


def run_diagnosis(state, tracked=(), etcd=()):
    """Return the diagnosis of the whole cluster."""
    return diagnose(state, list_symptoms(FEATURES, state, etcd), tracked)


def with_fault(kind):
    """Return a node with a fault."""
    return replace(READY, faults=(Fault(kind, 0.0, "details"),))


FAILURES = [
    ({"report": LOOPING}, "shop/web keeps crashing", "dray logs shop/web"),
    ({"report": CRASHED}, "shop/web has failed and is not restarted", "dray logs shop/web"),
    (
        {"report": replace(CRASHED, is_stopped_by_user=True)},
        "shop/web was stopped with Docker",
        "dray start shop/web",
    ),
    (
        {"report": replace(RUNNING, health=Health.UNHEALTHY, is_paused=True, container_id="c")},
        "shop/web is paused",
        "docker unpause c",
    ),
    (
        {
            "report": replace(RUNNING, state=AttemptState.CREATING, attempt=2),
            "earlier_attempts": {task_id(1): (CRASHED,)},
        },
        "shop/web has failed and is restarted",
        "dray logs shop/web",
    ),
    (
        {
            "report": replace(RESTARTED, health=Health.STARTING, started_unix_s=NOW_S - 20),
            "earlier_attempts": {task_id(1): (CRASHED,)},
        },
        "shop/web has failed and is restarted",
        "dray logs shop/web",
    ),
    (
        {"report": RESTARTED, "earlier_attempts": {task_id(1): (CRASHED,)}},
        "shop/web has failed and runs again",
        "dray logs shop/web",
    ),
    (
        {"report": replace(RUNNING, state=AttemptState.COMPLETED), "spec": PUBLISHED},
        "shop/web has exited",
        "dray logs shop/web",
    ),
    (
        {"report": replace(RUNNING, health=Health.UNHEALTHY)},
        "shop/web is unhealthy",
        "dray logs shop/web",
    ),
    (
        {"report": replace(RUNNING, health=Health.UNHEALTHY, ports=TaskPorts((), (80,)))},
        "shop/web does not listen on its port",
        "dray up",
    ),
    ({"report": replace(PULLING, reason="denied")}, "shop/web cannot get its image", "dray up"),
    (
        {"report": None, "pending_reasons": {a_slot(1): reasons.NoSuitableNode("memory")}},
        "shop/web fits on no node",
        "dray explain shop/web",
    ),
    (
        {"node": replace(READY, condition=NodeCondition.DOWN)},
        "node n1 is down",
        "dray ps --node n1",
    ),
    (
        {"node": with_fault(FaultKind.DOCKER_AWAY)},
        "Docker on n1 does not respond",
        "systemctl restart docker",
    ),
    (
        {"node": with_fault(FaultKind.DISK_FULL)},
        "the disk of n1 is nearly full",
        "dray system df",
    ),
    (
        {
            "before": build_earlier(),
            "rollout": RolloutState.RUNNING,
            "planning_notes": {"shop/web": (reasons.ImagePending("n1", "cannot pull"),)},
        },
        "shop/web is not updated",
        "dray revert shop/web",
    ),
    (
        {"before": build_earlier(), "rollout": RolloutState.ROLLED_BACK},
        "the update of shop/web was rolled back",
        "dray logs shop/web --revision 2",
    ),
]


@pytest.mark.parametrize(("given", "headline", "command"), FAILURES)
def test_a_failure_is_the_first_problem_at_once(given, headline, command):
    """No alert has been raised yet."""
    diagnosis = run_diagnosis(build_state(**given))
    first = diagnosis.problems[0]
    assert (diagnosis.verdict, first.is_new) == (Verdict.FAILING, True)
    assert (first.headline, first.actions[0].command) == (headline, command)


@pytest.mark.parametrize(
    ("given", "verdict"),
    [
        ({}, Verdict.HEALTHY),
        ({"report": replace(RESTARTED, started_unix_s=NOW_S - 20)}, Verdict.HEALTHY),
        ({"report": replace(RUNNING, state=AttemptState.COMPLETED)}, Verdict.HEALTHY),
        ({"report": None, "spec": a_service(replicas=0)}, Verdict.HEALTHY),
        ({"report": None}, Verdict.CHANGING),
        ({"report": PULLING}, Verdict.CHANGING),
        ({"report": replace(RUNNING, health=Health.STARTING)}, Verdict.CHANGING),
        ({"before": build_earlier(), "rollout": RolloutState.RUNNING}, Verdict.CHANGING),
        (
            {"report": None, "pending_reasons": {a_slot(1): reasons.VolumeReverting("data")}},
            Verdict.CHANGING,
        ),
        ({"node": NodeObservation(NodeCondition.UNKNOWN, NOW_S)}, Verdict.UNKNOWN),
        ({"silent_nodes": frozenset({node_id(1)})}, Verdict.UNKNOWN),
    ],
)
def test_a_start_or_a_missing_report_is_neither_a_failure_nor_health(given, verdict):
    """Each is named as an activity."""
    diagnosis = run_diagnosis(build_state(**given))
    assert (diagnosis.verdict, diagnosis.problems) == (verdict, ())
    assert bool(diagnosis.activities) is (verdict is not Verdict.HEALTHY)


def test_without_a_leader_the_verdict_is_unknown_or_the_lost_quorum():
    """Nothing is known about the containers."""
    state = replace(build_state(), leader_state=None)
    assert diagnose(state, (), ()).verdict is Verdict.UNKNOWN
    lost = run_diagnosis(state, etcd=[EtcdStatus("192.0.2.1:7404")]).problems[0]
    assert (lost.kind, lost.cause) == ("quorum", "no response from 192.0.2.1:7404")


def test_status_reports_a_lost_quorum_that_the_leaders_last_poll_has_not_seen():
    """A large cluster's diagnosis comes from that poll."""
    etcd, polled = (EtcdStatus("192.0.2.1:7404"),), run_diagnosis(build_state())
    diagnosis = _complete_diagnosis(GetStatusResponse(etcd=etcd, diagnosis=polled))
    assert diagnosis.verdict is Verdict.FAILING
    assert "no quorum" in diagnosis.problems[0].headline


def test_a_crash_after_an_update_is_one_problem_with_the_change_and_a_revert():
    """Although its replicas are down and its update is paused as well."""
    container = replace(WEB.task.container, environment=(EnvVar("LICENCE", "hunter22"),))
    spec = replace(WEB, task=replace(WEB.task, container=container))
    state = build_state(LOOPING, spec=spec, before=build_earlier(), rollout=RolloutState.PAUSED)
    diagnosis = run_diagnosis(state)
    (problem,) = diagnosis.problems
    revert = problem.actions[0]
    assert (revert.kind, revert.service, revert.revision) == ("revert", "web", 1)
    lines = StatusView(GetStatusResponse(), NOW_S, diagnosis=diagnosis).lines(80)
    assert lines[:4] == [
        "Not healthy: 1 problem.",
        "shop/web keeps crashing (4 times)",
        f"  Cause:   {CAUSE}",
        "  Next:    dray revert shop/web  # go back to revision 1",
    ]
    alert = build_message([problem], "n1").text
    for text in (" ".join(" ".join(lines).split()), alert):
        assert "by anna" in text
        assert "web:1 → web:2" in text
        assert "environment.LICENCE" in text
        assert "hunter22" not in text  # it may come from an encrypted env file
    quiet = repr(build_message([omit_output(problem)], "n1"))
    assert "no such table" not in quiet
    assert "web:2" not in quiet


def test_a_second_failed_deployment_is_compared_with_the_revision_that_served():
    """The user has run `dray up` again with the same mistake."""
    state = build_state(LOOPING, before=build_earlier())
    second = replace(state.snapshot.services[a_key()], outcome=RevisionOutcome.FAILED)
    state = with_stored(
        state,
        services={a_key(): replace(second, revision=3)},
        revisions={**state.snapshot.revisions, (a_key(), 2): second},
    )
    change = run_diagnosis(state).problems[0].change
    assert change.revision == 3
    assert "web:1 → web:2" in change.differences[0]


def test_no_revert_is_suggested_to_a_revision_that_failed_or_for_a_lost_node():
    """It would not help."""
    failed = build_state(LOOPING, before=build_earlier(RevisionOutcome.FAILED))
    lost = build_state(node=replace(READY, condition=NodeCondition.DOWN), before=build_earlier())
    for state in (failed, lost):
        kinds = [action.kind for item in run_diagnosis(state).problems for action in item.actions]
        assert kinds
        assert "revert" not in kinds


def test_replicas_that_do_not_fit_after_scaling_suggest_the_earlier_number():
    """A revert keeps the number of replicas."""
    state = build_state(
        spec=a_service(replicas=2, image="web:1"),
        before=build_earlier(),
        pending_reasons={a_slot(2): reasons.NoSuitableNode("memory")},
    )
    action = run_diagnosis(state).problems[0].actions[0]
    assert (action.kind, action.replicas, action.command) == ("scale", 1, "dray scale shop/web=1")


def show_status(state):
    """Return the lines above the facts."""
    lines = StatusView(GetStatusResponse(), 0.0, diagnosis=run_diagnosis(state)).lines(80)
    return lines[: lines.index("")]


def test_a_taken_port_is_named_although_the_container_runs():
    """The node's fault says the same, and is shown only if no service has that problem."""
    spec = a_service(replicas=1, ports=(a_port(8000, 8081),))
    ports = ServicePorts(a_key(), digest_ports(spec.ports), ())
    refused = replace(ports, refusals=(PortRefusal("8081/tcp", "it is in use"),))
    fault = Fault(FaultKind.NETWORK_BROKEN, 0.0, f"shop/web{UNPUBLISHED}it is in use")
    fault = replace(fault, unpublished=("shop/web",), is_only_unpublished=True)
    refusing = replace(READY, service_ports={a_key(): refused}, faults=(fault,))
    assert show_status(build_state(node=refusing, spec=spec))[1] == "node n1 cannot publish a port"
    busy = replace(refusing, busy_ports=("8081/tcp",))
    broken = replace(busy, faults=(replace(fault, is_only_unpublished=False),))
    problems = run_diagnosis(build_state(node=broken, spec=spec)).problems
    headlines = [problem.headline for problem in problems]
    assert headlines == ["shop/web cannot publish its port", "node n1 has a fault"]
    assert show_status(build_state(node=busy, spec=spec)) == [
        "Not healthy: 1 problem. Affected: shop/web:8081",
        "shop/web cannot publish its port",
        "  Cause:   port 8081/tcp is used by another program on node n1",
        "  Next:    dray up  # after changing the port; or stop that program",
    ]
    free = replace(READY, service_ports={a_key(): ports})
    assert run_diagnosis(build_state(node=free, spec=spec)).verdict is Verdict.HEALTHY


def build_listener(spec=PUBLISHED, listening=(8000,), age_s=90.0, loopback=()):
    """Return a service whose container has listened on some ports; None: not measured."""
    usage = TaskUsage(
        task_id(1),
        listening_ports=listening or (),
        has_listening_ports=True,
        loopback_ports=loopback,
    )
    report = replace(RUNNING, started_unix_s=NOW_S - age_s)
    return build_state(report, spec=spec, usage={} if listening is None else {task_id(1): usage})


def test_a_service_that_listens_on_none_of_its_published_ports_is_not_healthy():
    """Its first start has not waited for them."""
    assert show_status(build_listener())[1:] == [
        "shop/web does not listen on its port",
        "  Cause:   no container listens on port 80; the service listens on 8000",
        "  Next:    dray up  # after correcting `ports`, or where the server listens",
        "  Or:      if the port is idle on purpose, set x-dray.wait_for_ports: false",
    ]


def test_a_first_release_that_listens_on_nothing_is_starting_and_then_a_problem():
    """No earlier task has shown which ports it needs, so nodes count it as serving."""
    state = build_listener(listening=())
    (activity,) = run_diagnosis(state).activities
    assert activity.headline == "shop/web does not listen on its port yet"
    assert activity.down_sites == ("shop/web:8080",)
    (symptom,) = (item for item in list_symptoms(FEATURES, state, ()) if item.topic == "port")
    assert symptom.grace_s == 540.0  # from the end of its first minute


def test_a_server_that_listens_on_localhost_only_is_not_healthy():
    """Many development servers do so by default."""
    lines = show_status(build_listener(listening=(), loopback=(80, 41_000)))
    assert lines[2] == "  Cause:   it listens on port 80 of localhost only, not of 0.0.0.0"


@pytest.mark.parametrize("given", [{}, {"listening": (), "loopback": (80,)}])
def test_a_closed_port_in_the_first_minute_is_neither_a_failure_nor_health(given):
    """It may be a slow start."""
    state = build_listener(age_s=30.0, **given)
    diagnosis = run_diagnosis(state)
    assert diagnosis.verdict is Verdict.CHANGING
    service = replace(state.service_view(state.snapshot.services[a_key()]), is_converged=True)
    lines = ExplainView(ExplainServiceResponse(service=service, diagnosis=diagnosis), NOW_S).lines()
    assert lines[1].startswith("shop/web does not listen on its port yet: ")


@pytest.mark.parametrize("is_down", [False, True])
def test_routes_without_a_proxy_on_a_live_node_are_a_problem(is_down):
    """The proxy is a global service, which lacks no replica when its only node goes."""
    routed = a_service(replicas=1, dray=ServiceExtensions(ingress=(IngressRoute("shop.test", 80),)))
    spec = replace(a_service(PROXY.service), mode=ServiceMode(ServiceModeKind.GLOBAL))
    proxy = a_record(spec, project=PROXY.project)
    task = a_task(2, a_slot(1, PROXY.service, PROXY.project))
    snapshot, index = a_snapshot([a_record(routed), proxy], {1: [task]}), TaskIndex()
    index.update(snapshot)
    node = replace(READY, condition=NodeCondition.DOWN) if is_down else READY
    state = ClusterState(snapshot, index, LeaderState(ObservedState({node_id(1): node})), NOW_S)
    routes = [item for item in run_diagnosis(state).problems if item.kind == "route"]
    assert [item.cause for item in routes] == ["every ingress node is down"] * is_down


def test_routes_whose_only_ingress_node_is_drained_are_not_well():
    """A drain removes the proxy's task, so no replica is missing."""
    routed = a_service(replicas=1, dray=ServiceExtensions(ingress=(IngressRoute("shop.test", 80),)))
    spec = replace(a_service(PROXY.service), mode=ServiceMode(ServiceModeKind.GLOBAL))
    records = [a_record(routed), a_record(spec, project=PROXY.project)]
    snapshot = a_snapshot(records, {}, nodes=[replace(a_node(1), availability=Availability.DRAIN)])
    observed = ObservedState({node_id(1): READY})
    state = ClusterState(snapshot, TaskIndex(), LeaderState(observed), NOW_S)
    (symptom,) = (item for item in list_symptoms(FEATURES, state, ()) if item.topic == "proxies")
    assert (symptom.activity, symptom.grace_s) == ("the routes have no proxy yet", 60.0)
    assert symptom.problem.cause == "no ingress node runs a proxy"


ROUTER = replace(WEB.task.container, security=Security(cap_add=("CAP_NET_ADMIN",)))


@pytest.mark.parametrize(
    "given",
    [
        {"listening": (80, 8000)},
        {"listening": (), "age_s": 30.0},
        {"listening": (40_123,)},
        {"listening": None},
        {"listening": (), "loopback": (9000,), "age_s": 30.0},
        {"spec": WEB},
        {"spec": replace(PUBLISHED, ports=(replace(a_port(9229, 9229), host_ip="127.0.0.1"),))},
        {"spec": replace(PUBLISHED, ports=(a_port(80, 8080), a_port(8000, 8000)))},
        {"spec": replace(PUBLISHED, ports=(replace(a_port(53, 53), protocol=PortProtocol.UDP),))},
        {"spec": replace(PUBLISHED, dray=ServiceExtensions(skips_port_check=True))},
        {"spec": replace(PUBLISHED, task=replace(PUBLISHED.task, container=ROUTER))},
    ],
)
def test_a_published_port_that_may_work_is_no_problem(given):
    """One unused port of several and forwarding by the kernel are no mistakes."""
    assert run_diagnosis(build_listener(**given)).verdict is Verdict.HEALTHY


@pytest.mark.parametrize(
    ("facts", "command"),
    [
        ({}, ""),
        ({"has_backup": True}, "dray volume restore shop/data --at latest"),
        ({"holders": ("n3",)}, "dray volume failover shop"),
    ],
)
def test_a_lost_volume_suggests_its_node_first_and_names_what_the_other_way_loses(facts, command):
    """Without a copy, `volume failover` starts the service empty."""
    volume = reasons.AbsentVolume("shop/data", "n2", reasons.Absence.NODE_DOWN)
    loss = replace(reasons.VolumeLost("web", volume, (), "", None, "", False, False), **facts)
    pending = {a_slot(1): reasons.VolumesNeedRecovery((loss,))}
    (problem,) = run_diagnosis(build_state(None, pending_reasons=pending)).problems
    first, other = problem.actions
    assert "dray" not in problem.cause
    assert first.purpose.startswith("bring n2 back")
    assert other.command == command
    assert ("lose the" if command else "gives up all its data") in other.purpose


@pytest.mark.parametrize("spec", [WEB, PUBLISHED], ids=["service", "site"])
def test_what_is_down_comes_before_a_lost_node_that_ran_nothing(spec):
    """By their kinds, nodes come first."""
    snapshot = a_snapshot([a_record(spec)], {1: [a_task(1, a_slot(1))]}, nodes=map(a_node, (1, 2)))
    nodes = {node_id(1): READY, node_id(2): replace(READY, condition=NodeCondition.DOWN)}
    memory = LeaderState(ObservedState(nodes, {task_id(1): LOOPING}))
    state = ClusterState(snapshot, TaskIndex(snapshot), memory, NOW_S)
    assert [item.kind for item in run_diagnosis(state).problems] == ["crash-loop", "node-down"]


def test_a_route_that_waits_for_a_crashing_dependency_does_not_blame_its_port():
    """Its service has no container that could listen."""
    route = ServiceExtensions(ingress=(IngressRoute("a.test", 80),))
    app = replace(a_service("app", replicas=1, dray=route), depends_on=(Dependency("web"),))
    snapshot = a_snapshot(map(a_record, (app, WEB)), {1: [a_task(1, a_slot(1))]})
    memory = LeaderState(ObservedState({node_id(1): READY}, {task_id(1): LOOPING}))
    state = ClusterState(snapshot, TaskIndex(snapshot), memory, NOW_S)
    key, stats = a_key("app"), RequestStats(requests=9, errors=9)
    symptom = _build_dead_port_symptom(state, key, route.ingress[0], stats, state.tasks_of(key))
    assert "dray up" not in [action.command for action in symptom.problem.actions]
    problems = diagnose(state, [*list_symptoms(FEATURES, state, ()), symptom], ()).problems
    [waiting] = [item for item in problems if item.kind == "route" and item.service == "app"]
    assert waiting.caused_by == "crash-loop shop/web"


def test_a_crash_points_to_a_dependency_that_crashes_too():
    """The dependency comes first, although its name does not."""
    specs = [replace(a_service("app", replicas=1), depends_on=(Dependency("web"),)), WEB]
    tasks = [a_task(1, a_slot(1)), a_task(2, a_slot(1, service="app"))]
    snapshot = a_snapshot(map(a_record, specs), {1: tasks})
    reports = {task.task_id: replace(LOOPING, task_id=task.task_id) for task in tasks}
    memory = LeaderState(ObservedState({node_id(1): READY}, reports))
    state = ClusterState(snapshot, TaskIndex(snapshot), memory, NOW_S)
    web, app = run_diagnosis(state).problems
    assert (web.subject, app.subject) == ("shop/web", "shop/app")
    assert (app.caused_by, app.actions) == ("crash-loop shop/web", ())
    symptoms = list_symptoms(FEATURES, state, ())
    (app,) = diagnose(state, symptoms, (), is_wanted=lambda item: item.service == "app").problems
    assert [action.command for action in app.actions] == [
        "dray logs shop/web",
        "dray logs shop/app",
    ]


@pytest.mark.parametrize("is_update", [False, True])
def test_a_wait_for_a_job_is_a_value_that_needs_no_message(is_update):
    """Clients end their own wait when that job fails."""
    wait = reasons.DependencyWait("migrate", reasons.Awaited.COMPLETION)
    spec = replace(WEB, depends_on=(Dependency("migrate"),))
    if is_update:
        state = build_state(spec=spec, before=build_earlier(), rollout=RolloutState.RUNNING)
    else:
        state = build_state(None, spec=spec, planning_notes={"shop/web": (wait,)})
        assert state.tasks_of(a_key())[0].is_queued
    job = replace(a_service("migrate"), mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    state = with_stored(
        state, services={**state.snapshot.services, a_key("migrate"): a_record(job)}
    )
    assert state.service_view(state.snapshot.services[a_key()]).awaited_jobs == ("migrate",)


def test_a_slot_that_fits_nowhere_is_neither_queued_nor_a_port_problem():
    """`dray run` and `dray up` go by these fields."""
    state = build_state(None, pending_reasons={a_slot(1): reasons.NoSuitableNode("memory")})
    assert state.tasks_of(a_key())[0].is_queued is False
    assert state.service_view(state.snapshot.services[a_key()]).has_only_port_problems is False


def test_a_long_cause_keeps_its_end():
    """The command stays within the first five lines."""
    failed = replace(CRASHED, reason="a wrapper has failed: " * 20 + "htpd: not found")
    lines = show_status(build_state(failed))
    assert lines[3].endswith("htpd: not found")
    assert lines[4].startswith("  Next:")
    assert max(map(len, lines)) <= 80


def with_stored(state, **changes):
    """Return a state with other stored records."""
    return replace(state, snapshot=replace(state.snapshot, **changes))


def test_a_stopped_reboot_is_a_problem_while_its_host_is_drained():
    """A running one is only under way."""
    state = build_state(None, spec=a_service(replicas=0))
    drained = {node_id(1): a_node(1, availability=Availability.DRAIN)}
    running = Reboot("id", RebootPhase.REBOOTING, (node_id(1),), has_drained=True, waiting="n1")
    stopped = replace(running, failure="n1 has not come back")
    assert show_status(with_stored(state, reboot=stopped, nodes=drained)) == [
        "Not healthy: 1 problem.",
        "the rolling reboot has stopped, and its host is still drained",
        "  Cause:   n1 has not come back",
        "  Next:    dray cluster reboot --resume  # continue, once the cause is fixed",
    ]
    assert show_status(with_stored(state, reboot=running, nodes=drained)) == [
        "No problems; changes are under way.",
        "the hosts are being rebooted: n1",
    ]
    assert show_status(with_stored(state, reboot=stopped)) == ["All is well."]
    drained_by_user = replace(stopped, has_drained=False)
    assert show_status(with_stored(state, reboot=drained_by_user, nodes=drained)) == [
        "All is well."
    ]


@pytest.mark.parametrize(
    ("is_rollback", "title", "argument"),
    [(False, "upgrade", "BUNDLE"), (True, "rollback", "--rollback")],
)
def test_a_failed_upgrade_is_a_problem_while_versions_differ(is_rollback, title, argument):
    """One that has left every node as it was needs nobody."""
    upgrade = Upgrade("id", "0.2.0", UpgradePhase.STOPPED, is_rollback=is_rollback, failure="why")
    nodes = {node_id(number): a_node(number) for number in (1, 2)}
    state = with_stored(build_state(), upgrade=upgrade, nodes=nodes)

    def show_with(version):
        second = replace(READY, info=replace(an_info(2), version=version))
        observed = replace(
            state.leader_state.observed, nodes={node_id(1): READY, node_id(2): second}
        )
        return show_status(replace(state, leader_state=LeaderState(observed)))

    assert show_with("0.2.0")[1:] == [
        f"the {title} to 0.2.0 has not reached every node",
        "  Cause:   why",
        f"  Next:    dray cluster upgrade {argument}  # continue, once the cause is fixed",
    ]
    assert show_with(READY.info.version) == ["All is well."]


def test_a_lasting_problem_keeps_its_start_and_is_stored_without_its_diagnosis():
    """Once its symptom is gone, all is well, although its alert has yet to end."""
    state, tracker, log = build_state(LOOPING), ProblemTracker(), ProblemLog()
    for now_s in (0.0, 20.0):
        log = tracker.advance(log, list_symptoms(FEATURES, state, ()), now_s, NOW_S + now_s)
    stored = log.problems[0].problem
    assert (stored.headline, stored.actions) == ("", ())
    (problem,) = run_diagnosis(state, log.problems).problems
    assert (problem.since_unix_s, problem.is_new) == (NOW_S, False)
    assert run_diagnosis(build_state(), log.problems).verdict is Verdict.HEALTHY


@pytest.mark.parametrize("is_diagnosed", [True, False], ids=["current", "older scheduler"])
def test_explain_tells_one_crash_once_with_plain_log_lines(is_diagnosed):
    """Each container of the loop has printed the same."""
    attempts = tuple(replace(LOOPING, attempt=number) for number in (4, 3, 2, 1))
    output = tuple(
        LogLine(task_id(1), a_slot(1), number, number, line=line)
        for number in (3, 4)
        for line in (b"booting", b"\x1b[31mgiving up\x1b[0m")
    )
    state = build_state(LOOPING, earlier_attempts={task_id(1): attempts[1:]})
    diagnosis = run_diagnosis(state)
    problem = replace(diagnosis.problems[0], log_lines=format_last_output(output, 10))
    reply = ExplainServiceResponse(
        service=state.service_view(state.snapshot.services[a_key()]),
        restarting=(RestartExplanation(a_slot(1), task_id(1), "n1", attempts, output),),
        diagnosis=replace(diagnosis, problems=(problem,)) if is_diagnosed else None,
    )
    lines = ExplainView(reply, NOW_S).lines()
    text = "\n".join(lines)
    assert (text.count(CAUSE), text.count("4 times"), text.count("booting")) == (1, 1, 1)
    assert "    giving up" in lines


def test_a_finished_service_with_the_ports_of_its_application_is_no_problem():
    """A seed or a migration inherits them from an anchor, and nothing need wait for it."""
    specs = [replace(PUBLISHED, name="seed"), PUBLISHED]
    tasks = [a_task(1, a_slot(1)), a_task(2, a_slot(1, service="seed"))]
    snapshot = a_snapshot(map(a_record, specs), {1: tasks})
    done = replace(RUNNING, task_id=task_id(2), state=AttemptState.COMPLETED)
    memory = LeaderState(
        ObservedState({node_id(1): READY}, {task_id(1): RUNNING, task_id(2): done})
    )
    assert not run_diagnosis(ClusterState(snapshot, TaskIndex(snapshot), memory, NOW_S)).problems


@pytest.mark.parametrize(
    ("volume", "age_s", "copy", "is_reported"),
    [
        ("shop_data", 1e7, GIVEN_UP, True),
        ("/srv/db", 60, GIVEN_UP, True),
        ("/srv/db", 1e7, GIVEN_UP, False),
        ("shop_data", 60, replace(GIVEN_UP, is_given_up=False), False),
        ("shop_data", 60, replace(GIVEN_UP, node_id=node_id(9), node_name="n9"), False),
    ],
    ids=["volume", "path", "path, long ago", "replaced by a replica", "node removed"],
)
def test_status_reports_a_volume_that_started_empty_while_its_data_remains(
    volume, age_s, copy, is_reported
):
    """The service runs, so nothing else is wrong."""
    kind, source = (MountKind.BIND, volume) if volume[0] == "/" else (MountKind.VOLUME, "data")
    container = replace(WEB.task.container, mounts=(Mount(kind, source, "/data"),))
    state = build_state(spec=a_service(container=container))
    pin = VolumePin("shop", volume, node_id(1), NOW_S - age_s, stale_copies=(copy,))
    snapshot = replace(
        state.snapshot,
        nodes={node_id(number): a_node(number) for number in (1, 2)},
        volume_pins={VolumeKey("shop", volume): pin},
    )
    observed = state.leader_state.observed
    nodes = {**observed.nodes, node_id(2): replace(READY, info=an_info(2))}
    memory = LeaderState(replace(observed, nodes=nodes))
    diagnosis = run_diagnosis(ClusterState(snapshot, state.task_index, memory, NOW_S))
    assert diagnosis.verdict is (Verdict.FAILING if is_reported else Verdict.HEALTHY)
    text = "\n".join(StatusView(GetStatusResponse(), NOW_S, diagnosis=diagnosis).lines())
    for part in ("started empty", "stale copy on n2", "dray explain shop/web"):
        assert (part in text) == is_reported
    assert ("dray volume rm" in text) == (is_reported and kind is MountKind.VOLUME)


@pytest.mark.parametrize(
    ("signs", "is_down"),
    [
        ({}, True),
        ({"health": Health.HEALTHY}, False),
        ({"ports": TaskPorts((80,), is_server=True)}, False),
        ({"ports": TaskPorts((80,), is_server=True), "health": Health.STARTING}, False),
    ],
)
def test_a_server_that_is_back_from_a_crash_loop_is_not_down(signs, is_down):
    """The loop stays a problem until it has outlived its crashed runs."""
    report = replace(RESTARTED, short_runs_s=(40.0,) * 3, started_unix_s=NOW_S - 30, **signs)
    [problem] = run_diagnosis(build_state(report, spec=PUBLISHED)).problems
    assert (bool(problem.down_sites), bool(problem.affected_sites)) == (is_down, not is_down)


def test_a_crash_after_a_completed_update_names_the_deployment_and_the_way_back():
    """Its container serves again, so it counts as running."""
    state = build_state(
        replace(RESTARTED, short_runs_s=(12.0,)),
        spec=PUBLISHED,
        before=build_earlier(),
        rollout=RolloutState.COMPLETED,
        earlier_attempts={task_id(1): (CRASHED,)},
    )
    [problem] = run_diagnosis(state).problems
    assert (problem.change.revision, problem.next_step) == (2, "dray revert shop/web")
    assert problem.message.startswith("1 of 1 replicas run")
    assert not problem.down_sites


def test_the_codes_of_a_node_count_whatever_its_wording():
    """Only older nodes are understood by their words."""
    fault = Fault(FaultKind.NETWORK_BROKEN, 0.0, "reworded", ("shop/web",), True)
    state = build_state(replace(RUNNING, is_rebooted=True), replace(READY, faults=(fault,)))
    assert show_status(state)[1] == "node n1 cannot publish a port"
    assert state.tasks_of(a_key())[0].state.name == "STARTING"
