"""A service converges when nodes confirm its ports, and is blocked when waiting cannot help."""

from dataclasses import replace

import pytest

from dray.cluster.port_reports import PortRefusal, ServicePorts, digest_ports
from dray.model import (
    AttemptReport,
    AttemptState,
    Dependency,
    DependencyCondition,
    Health,
    NetworkMode,
    NodeCondition,
    PublishedPort,
    PublishMode,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceModeKind,
    TaskPorts,
    UpdatePolicy,
)
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.confirmations import CONFIRMATION_TIMEOUT_S
from dray.scheduler.state.core.interfaces import LeaderState
from tests.support.builders import (
    a_key,
    a_node,
    a_port,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    node_id,
    task_id,
)

PORTS = (a_port(80, 22),)
IN_USE = "port 22/tcp is used by another program on the host"
SILENT_NODE = NodeObservation(NodeCondition.READY, 0.0)
HEALTHY = AttemptReport(task_id(1), 1, AttemptState.RUNNING, health=Health.HEALTHY)


def reporting(ports=PORTS, refused=(), busy=()):
    """Return a node that has these ports of shop/web in its table."""
    refusals = tuple(PortRefusal(port, IN_USE) for port in refused)
    service_ports = {a_key(): ServicePorts(a_key(), digest_ports(ports), refusals)} if ports else {}
    return replace(SILENT_NODE, service_ports=service_ports, busy_ports=busy)


BUSY = reporting(refused=["22/tcp"], busy=("22/tcp",))


def view(specs, tasks, reports, nodes=(SILENT_NODE,), notes=None, now_unix_s=1.0):
    """Return the view of the first service, with all tasks on node 1."""
    records = [a_record(spec) for spec in specs]
    numbers = range(1, len(nodes) + 1)
    snapshot = a_snapshot(records, {1: tasks}, nodes=map(a_node, numbers))
    observed = ObservedState(
        dict(zip(map(node_id, numbers), nodes, strict=True)),
        {report.task_id: report for report in reports},
    )
    leader = LeaderState(observed, planning_notes=notes or {})
    return ClusterState(snapshot, TaskIndex(snapshot), leader, now_unix_s).service_view(records[0])


def view_web(*nodes, ports=PORTS, **options):
    """Return the view of a service with one healthy task."""
    return view([a_service(ports=ports)], [a_task(1)], [HEALTHY], nodes, **options)


@pytest.mark.parametrize(
    ("nodes", "is_converged", "is_blocked", "lacking"),
    [
        pytest.param([reporting(), SILENT_NODE], True, False, 0, id="confirmed"),
        pytest.param([reporting(), reporting(())], False, False, 1, id="not seen yet"),
        pytest.param([reporting((a_port(81, 22),))], False, False, 1, id="old target"),
        pytest.param([reporting(), BUSY], True, False, 1, id="busy on one node"),
        pytest.param([BUSY, BUSY], False, True, 2, id="busy on all"),
        pytest.param([BUSY, replace(BUSY, busy_ports=())], False, False, 2, id="only just"),
        pytest.param([BUSY, reporting(())], False, False, 2, id="one may yet publish"),
        pytest.param([replace(BUSY, condition=NodeCondition.DOWN)], False, False, 0, id="stale"),
    ],
)
def test_a_service_converges_once_nodes_confirm_its_published_ports(
    nodes, is_converged, is_blocked, lacking
):
    """Only a port that other programs keep on every node blocks."""
    service = view_web(*nodes)
    assert (service.is_converged, bool(service.blocked_reason)) == (is_converged, is_blocked)
    assert service.unpublished_nodes == lacking


def test_a_stopped_service_converges_once_the_leader_has_forgotten_its_ended_tasks():
    """Until then, a move or a restore that follows `dray stop` would be refused."""
    stopped, ended = [a_service(replicas=0)], AttemptReport(task_id(1), 1, AttemptState.STOPPED)
    assert not view(stopped, [a_task(1, stop=True)], [ended]).is_converged
    assert view(stopped, [], [ended]).is_converged


def test_a_stopped_global_service_does_not_converge_before_its_tasks_are_told_to_stop():
    """Otherwise `dray stop` returns while its containers still write."""
    stopped = [replace(a_service(), mode=ServiceMode(ServiceModeKind.GLOBAL, 0)).scaled(0)]
    assert not view(stopped, [a_task(1)], [HEALTHY]).is_converged
    assert view(stopped, [], []).is_converged


def test_a_service_that_keeps_running_converges_once_its_surplus_tasks_are_forgotten():
    """After an update or a scale-down, they may be the last users of a volume."""
    ended = AttemptReport(task_id(2), 1, AttemptState.STOPPED)
    tasks = [a_task(1), a_task(2, stop=True)]
    assert not view([a_service()], tasks, [HEALTHY, ended]).is_converged
    assert view([a_service()], tasks[:1], [HEALTHY, ended]).is_converged


def test_an_unconfirmed_port_becomes_a_warning_after_the_confirmation_timeout():
    """Then it is a warning, unless no node has confirmed."""
    late = {"now_unix_s": CONFIRMATION_TIMEOUT_S}
    service = view_web(reporting(), reporting(()), **late)
    assert service.is_converged
    assert service.problems[0].startswith("not published on node n2")
    assert not view_web(reporting(()), **late).is_converged


@pytest.mark.parametrize("has_run_well", [False, True])
@pytest.mark.parametrize("is_server", [False, True])
def test_only_a_server_that_has_run_well_converges_without_a_watch(has_run_well, is_server):
    """That it accepts connections again says more than a second of uptime."""
    ports = TaskPorts((80,), is_server=True) if is_server else TaskPorts()
    report = replace(
        HEALTHY, health=Health.NONE, started_unix_s=0.9, ports=ports, has_run_well=has_run_well
    )
    spec = a_service(update=UpdatePolicy(has_default_monitor=True))
    service = view([spec], [a_task(1)], [report])
    assert service.is_converged == (has_run_well and is_server)


def test_convergence_waits_until_a_removed_port_is_closed():
    """It is still open."""
    assert not view_web(reporting(), ports=()).is_converged
    assert view_web(reporting(()), ports=()).is_converged


def test_a_service_converges_when_each_node_refuses_the_others_host_ip_port():
    """Each node refuses one of them."""
    nodes = reporting(refused=["10.0.0.2:22/tcp"]), reporting(refused=["10.0.0.1:22/tcp"])
    assert view_web(*nodes).is_converged


@pytest.mark.parametrize("is_stopping", [True, False])
def test_a_port_held_by_a_stopping_container_does_not_block_a_service(is_stopping):
    """One in the host's network frees its port soon."""
    old = a_service("old")
    old = replace(old, task=replace(old.task, network_mode=NetworkMode.HOST))
    tasks = [a_task(1), a_task(2, a_slot(1, "old"), stop=is_stopping)]
    service = view([a_service(ports=PORTS), old], tasks, [HEALTHY], [BUSY])
    assert bool(service.blocked_reason) != is_stopping


@pytest.mark.parametrize(
    ("busy", "is_blocked"),
    [((), False), (("22/tcp",), True), (("[::]:22/tcp",), True), (("22/udp", "220/tcp"), False)],
)
def test_a_port_in_host_mode_blocks_while_it_is_busy(busy, is_blocked):
    """The task's reason outlasts the conflict until its next try."""
    spec = a_service(ports=(PublishedPort(80, 22, mode=PublishMode.HOST),))
    report = AttemptReport(task_id(1), 1, AttemptState.PENDING, reason=IN_USE)
    service = view([spec], [a_task(1)], [report], [reporting((), busy=busy)])
    assert bool(service.blocked_reason) == is_blocked


def depending(name, on, condition=DependencyCondition.HEALTHY, **options):
    """Return a service with one dependency."""
    return replace(a_service(name), depends_on=(Dependency(on, condition, **options),))


def view_dependent(specs, report, waiting=("web",), note=None):
    """Return the view of the first service; db has one task, and no restart policy."""
    db = a_service("db")
    db = replace(db, task=replace(db.task, restart=RestartPolicy(RestartCondition.NONE)))
    note = note or reasons.DependencyWait("db", reasons.Awaited.START)
    notes = {f"shop/{name}": (note,) for name in waiting}
    return view([*specs, db], [a_task(1, a_slot(1, "db"))], [report], notes=notes)


FAILED = AttemptReport(task_id(1), 1, AttemptState.FAILED)


@pytest.mark.parametrize(
    ("report", "blocked_conditions"),
    [
        (FAILED, {"STARTED", "HEALTHY"}),
        (replace(FAILED, next_attempt_unix_s=5.0), set()),
        (replace(FAILED, state=AttemptState.COMPLETED), {"HEALTHY"}),
        (replace(HEALTHY, health=Health.NONE), {"HEALTHY"}),
        (replace(HEALTHY, health=Health.STARTING), set()),
        (replace(HEALTHY, health=Health.UNHEALTHY), set()),
    ],
)
def test_a_dependency_blocks_when_it_can_never_meet_its_condition(report, blocked_conditions):
    """One that is restarted, or may recover, is waited for."""
    assert blocked_conditions == {
        name
        for name in ("STARTED", "HEALTHY")
        if view_dependent(
            [depending("web", "db", DependencyCondition[name])], report
        ).blocked_reason
    }


def test_a_failed_dependency_blocks_only_waiting_services_that_require_it():
    """Also through another one; not by an optional dependency."""
    chain = [depending("web", "api"), depending("api", "db")]
    assert "depends on db" in view_dependent(chain, FAILED, ("web", "api")).blocked_reason
    assert not view_dependent(chain, FAILED, ("web",)).blocked_reason
    assert not view_dependent([depending("web", "db")], FAILED, ()).blocked_reason
    assert not view_dependent([depending("web", "db", required=False)], FAILED).blocked_reason


def test_a_wait_for_a_volume_is_not_blamed_on_a_failed_dependency():
    """Its sentence also begins with "waits for", but it ends without a user."""
    note = reasons.VolumeHeld("shop/data", "copy")
    assert not view_dependent([depending("web", "db")], FAILED, note=note).blocked_reason
