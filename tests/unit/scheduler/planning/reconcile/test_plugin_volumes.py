"""A plugin's volume pins its services, unless its driver's scope is global."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import NodeCondition
from dray.scheduler.planning.reconcile import CreateTask, NodeObservation, ObservedState, reconcile
from dray.scheduler.store.core.records import VolumePin
from tests.support.builders import CountingIds, a_slot, a_snapshot, a_task, an_info, node_id
from tests.unit.scheduler.planning.reconcile.volume_handover import DATA, deploy, plan, task_of

PLUGIN = "{name: pg, driver: lvm}"


def plan_replicas(tasks_by_node, scope=None):
    """Return the plan of two replicas; the nodes with a task report the volume's scope."""
    snapshot = deploy({"db": f"{DATA}, scale: 2"}, volume=PLUGIN)
    snapshot = replace(snapshot, assignments=a_snapshot((), tasks_by_node).assignments)
    nodes = {node_id(n): NodeObservation(NodeCondition.READY, 0.0, an_info(n)) for n in (1, 2)}
    for number in tasks_by_node if scope else ():
        nodes[node_id(number)] = replace(
            nodes[node_id(number)],
            volumes=frozenset({"pg"}),
            local_plugin_volumes=frozenset({"pg"} if scope == "local" else ()),
        )
    return reconcile(snapshot, ObservedState(nodes), 1_000.0, CountingIds())


def list_pins(planned):
    """Return the nodes of the pins that a plan stores."""
    records = (getattr(change, "verdict", None) for change in planned.verdicts)
    return [record.node_id for record in records if isinstance(record, VolumePin)]


def test_the_first_replica_goes_alone_until_the_scope_is_known():
    """Otherwise each replica could get a volume of its own."""
    assert [action.slot.slot for action in plan_replicas({}).actions] == [1]
    assert not plan_replicas({2: [task_of("db")]}).actions


@pytest.mark.parametrize(("scope", "nodes"), [("local", [node_id(2)]), ("global", [])])
def test_only_a_local_scope_pins(scope, nodes):
    """The second replica then joins the first."""
    planned = plan_replicas({2: [task_of("db")]}, scope)
    (action,) = planned.actions
    assert isinstance(action, CreateTask)
    assert (list_pins(planned), action.pinned_to) == (nodes, next(iter(nodes), None))


def test_replicas_that_already_run_on_several_nodes_stay_there():
    """An upgrade of dray moves no task."""
    planned = plan_replicas({1: [task_of("db")], 2: [a_task(2, a_slot(2, "db"))]}, "local")
    assert not planned.actions
    assert not list_pins(planned)


def test_a_pinned_replica_does_not_leave_its_node():
    """A later task gets the same one."""
    snapshot = deploy({"db": DATA}, volume=PLUGIN)
    assert not plan(snapshot, task_of("db"), condition=NodeCondition.ISOLATED).actions
    assert [action.pinned_to for action in plan(snapshot).actions] == [node_id(2)]
