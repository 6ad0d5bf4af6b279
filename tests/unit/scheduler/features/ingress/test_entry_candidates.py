"""Which nodes serve the routes and published ports, according to their reports."""

from dataclasses import replace

import pytest

from dray.cluster.port_reports import PortRefusal, ServicePorts
from dray.model import AttemptReport, AttemptState, Confinement, Fault, FaultKind, NodeCondition
from dray.scheduler.features.ingress.entry.core.candidates import assess_nodes
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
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
    an_info,
)


def report(*refused, condition=NodeCondition.READY, error=""):
    """Return the report of a node on which other programs have these TCP ports."""
    ports = ServicePorts(a_key(), b"", tuple(PortRefusal(f"{port}/tcp") for port in refused))
    return NodeObservation(condition, 0, service_ports={a_key(): ports}, ingress_error=error)


GOOD, DOWN = report(), report(condition=NodeCondition.DOWN)
BOOTED, OLD = replace(GOOD, service_ports={}), replace(GOOD, service_ports=None)
REJECTING = report(error="a bad route")


def assess(reports, ports=(25, 80, 587), confinement=None, database_node=1):
    """Return whether each node serves a service whose task is on the first one."""
    spec = replace(a_service(), ports=tuple(a_port(port, port) for port in ports))
    nodes, task, index = [a_node(n + 1) for n in range(len(reports))], a_task(1), TaskIndex()
    record = replace(a_record(spec), confinement=confinement)
    tasks = {1: [task]}
    tasks.setdefault(database_node, []).append(a_task(2, a_slot(1, "db")))
    index.update(snapshot := a_snapshot([record, a_record(a_service("db"))], tasks, nodes=nodes))
    observed = ObservedState(
        {node.node_id: item for node, item in zip(nodes, reports, strict=True)},
        {task.task_id: AttemptReport(task.task_id, 1, AttemptState.RUNNING)},
    )
    candidates = assess_nodes(ClusterState(snapshot, index, LeaderState(observed)))
    return " ".join(node.serving.name for node in candidates.values())


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ((GOOD, report(80), report(80)), "YES NO NO"),
        ((GOOD, REJECTING), "YES NO"),
        ((GOOD, report(25)), "YES NO"),
        ((GOOD, report(25), report(25)), "YES YES YES"),
        ((report(25, 587), report(80)), "YES NO"),
        ((report(25), report(587)), "YES YES"),
        ((GOOD, report("10.0.0.1:80")), "YES YES"),
        ((report(80), report(80), DOWN), "YES YES NO"),
        ((REJECTING, REJECTING, DOWN), "YES YES NO"),
        ((report(80), BOOTED), "YES UNKNOWN"),
    ],
)
def test_a_defect_disqualifies_a_node_only_if_others_serve_more(reports, expected):
    """If no node qualified, a dead one would keep its visitors."""
    assert assess(reports) == expected


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ((GOOD, OLD, BOOTED), "YES YES UNKNOWN"),
        ((DOWN, BOOTED), "NO YES"),
        ((GOOD, report(condition=NodeCondition.AGENT_DOWN)), "YES UNKNOWN"),
        ((GOOD, report(condition=NodeCondition.UNREACHABLE)), "YES UNKNOWN"),
        ((GOOD, report(condition=NodeCondition.ISOLATED)), "YES NO"),
    ],
)
def test_a_node_must_confirm_the_ports_of_running_services(reports, expected):
    """It cannot learn those of a service whose only node is down."""
    assert assess(reports, ports=[8080]) == expected


def test_a_tenants_port_moves_no_visitors():
    """Ports 80 and 443 do, because they need an admin's allowance."""
    assert assess((GOOD, report(25), BOOTED), [25], Confinement()) == "YES YES YES"
    assert assess((GOOD, report(80)), [80], Confinement()) == "YES NO"


@pytest.mark.parametrize(
    ("silent", "database_node", "expected"),
    [
        ({1: [2, 3]}, 1, "YES NO NO"),
        ({3: [1, 2]}, 2, "YES YES NO"),
        ({2: [3]}, 1, "YES YES YES"),
        ({1: [2, 3]}, 2, "YES YES YES"),
        ({2: [1]}, 2, "YES YES YES"),
    ],
)
def test_a_node_whose_tunnel_reaches_no_task_of_a_service_does_not_serve(
    silent, database_node, expected
):
    """Nothing changes if both sides lack something."""
    reports = []
    for number in (1, 2, 3):
        peers = tuple(an_info(peer).advertise_address for peer in silent.get(number, ()))
        fault = Fault(FaultKind.NETWORK_BROKEN, 0, "", silent_peers=peers)
        reports.append(replace(GOOD, info=an_info(number), faults=(fault,)))
    assert assess(reports, database_node=database_node) == expected
