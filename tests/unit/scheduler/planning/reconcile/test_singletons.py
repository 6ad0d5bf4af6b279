"""When a singleton or another task may start elsewhere after its node was lost or removed."""

from __future__ import annotations

from dataclasses import replace
from typing import cast

import pytest

from dray.model import NodeCondition, ServiceExtensions
from dray.names import RequestId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.cluster.core.nodes import remove_node
from dray.scheduler.planning.reconcile import (
    DeleteVerdict,
    MoveTask,
    NodeObservation,
    ObservedState,
    Plan,
    StoreVerdict,
    reconcile,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import SINGLETON_FAILOVER_WAIT_S
from dray.scheduler.planning.wall_clock import WallClock
from dray.scheduler.store.core.records import NodeVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import (
    CountingIds,
    a_node,
    a_record,
    a_service,
    a_snapshot,
    a_task,
    an_id,
    an_info,
    node_id,
)

NOW_S = 1_000.0


def removed(
    condition: NodeCondition, down_since_s: float = 0.0, *, is_one: bool = True
) -> Snapshot:
    """Return two nodes of which n1 was removed just now; it had the service's only task."""
    record = a_record(a_service(dray=ServiceExtensions(singleton=is_one)))
    snapshot = a_snapshot([record], {1: [a_task(1)]}, nodes=[a_node(2)])
    if down_since_s:
        known = {node_id(1): NodeVerdict(node_id(1), down_since_s)}
        snapshot = replace(snapshot, node_verdicts=known)
    call = WriteContext(RequestId(an_id(9)), NOW_S)
    return remove_node(snapshot, "n1", condition, call, force=True).snapshot_after


def plan_of(snapshot: Snapshot, now_s: float) -> Plan:
    """Return the plan; n2 is ready."""
    observed = ObservedState({node_id(2): NodeObservation(NodeCondition.READY, 0.0, an_info(2))})
    return reconcile(snapshot, observed, now_s, CountingIds())


@pytest.mark.parametrize(
    ("condition", "down_since_s", "due_s"),
    [
        (NodeCondition.READY, 0.0, NOW_S + SINGLETON_FAILOVER_WAIT_S),
        (NodeCondition.UNKNOWN, 0.0, NOW_S + SINGLETON_FAILOVER_WAIT_S),
        (NodeCondition.DOWN, NOW_S - 2.0, NOW_S - 2.0 + SINGLETON_FAILOVER_WAIT_S),
        (NodeCondition.DOWN, NOW_S - 60.0, NOW_S),
    ],
    ids=["ready", "unknown", "just down", "long down"],
)
def test_a_singleton_on_a_removed_node_moves_only_after_the_failover_wait(
    condition: NodeCondition, down_since_s: float, due_s: float
) -> None:
    """As long as after the loss of a node, counted from the removal or from that loss."""
    snapshot = removed(condition, down_since_s)
    if due_s > NOW_S:
        plan = plan_of(snapshot, NOW_S)
        assert (plan.actions, plan.wake_at_unix_s) == ((), due_s)
        for put in plan.verdicts:
            assert isinstance(put, StoreVerdict)
            snapshot = replace(
                snapshot, node_verdicts={node_id(1): cast("NodeVerdict", put.verdict)}
            )
    (move,) = plan_of(snapshot, due_s).actions
    assert isinstance(move, MoveTask)


@pytest.mark.parametrize("has_expired", [True, False])
def test_a_singleton_leaves_a_node_without_a_daemon_once_its_lease_has_expired(has_expired):
    """The node need not be down."""
    record = a_record(a_service(dray=ServiceExtensions(singleton=True)))
    snapshot = a_snapshot([record], {1: [a_task(1)]}, nodes=[a_node(1), a_node(2)])
    nodes = {
        node_id(1): NodeObservation(
            NodeCondition.AGENT_DOWN, 0.0, an_info(1), has_singleton_lease_expired=has_expired
        ),
        node_id(2): NodeObservation(NodeCondition.READY, 0.0, an_info(2)),
    }
    plan = reconcile(snapshot, ObservedState(nodes), NOW_S, CountingIds())
    assert any(isinstance(each, MoveTask) for each in plan.actions) is has_expired


def test_a_step_of_the_clock_does_not_end_the_wait_for_a_removed_nodes_singleton() -> None:
    """The node may still run it."""
    snapshot, set_s = removed(NodeCondition.DOWN, NOW_S - 2.0), NOW_S + 86_400.0
    nodes = {node_id(2): NodeObservation(NodeCondition.READY, 0.0, an_info(2))}
    plan = reconcile(
        snapshot, ObservedState(nodes, wall_clock=WallClock(86_400.0)), set_s, CountingIds()
    )
    assert (plan.actions, plan.wake_at_unix_s) == ((), NOW_S - 2.0 + SINGLETON_FAILOVER_WAIT_S)


def test_a_new_manager_waits_anew_for_a_removed_nodes_singleton() -> None:
    """Its clock may be ahead, so the removal may be more recent than it looks."""
    snapshot = removed(NodeCondition.DOWN, NOW_S - 600.0)
    nodes = {node_id(2): NodeObservation(NodeCondition.READY, 0.0, an_info(2))}
    observed = ObservedState(nodes, wall_clock=WallClock(known_since_unix_s=NOW_S - 1.0))
    plan = reconcile(snapshot, observed, NOW_S, CountingIds())
    assert (plan.actions, plan.wake_at_unix_s) == ((), NOW_S - 1.0 + SINGLETON_FAILOVER_WAIT_S)


def test_a_step_of_the_clock_does_not_end_a_failover_delay() -> None:
    """The rest of the delay stays the same."""
    record = a_record(a_service(replicas=1, dray=ServiceExtensions(failover_delay_s=60.0)))
    snapshot = replace(
        a_snapshot([record], {1: [a_task(1)]}, nodes=[a_node(1), a_node(2)]),
        node_verdicts={node_id(1): NodeVerdict(node_id(1), NOW_S - 20.0)},
    )
    set_s = NOW_S + 86_400.0
    nodes = {
        node_id(1): NodeObservation(NodeCondition.DOWN, NOW_S - 20.0, an_info(1)),
        node_id(2): NodeObservation(NodeCondition.READY, 0.0, an_info(2)),
    }
    plan = reconcile(
        snapshot, ObservedState(nodes, wall_clock=WallClock(86_400.0)), set_s, CountingIds()
    )
    assert (plan.actions, plan.wake_at_unix_s) == ((), NOW_S + 40.0)


def test_a_non_singleton_on_a_removed_node_moves_at_once() -> None:
    """Availability comes first for what may run twice."""
    (move,) = plan_of(removed(NodeCondition.READY, is_one=False), NOW_S).actions
    assert isinstance(move, MoveTask)


def test_a_removed_nodes_verdict_is_deleted_once_it_has_no_tasks() -> None:
    """Nothing is left of it in the store."""
    snapshot = replace(removed(NodeCondition.READY), assignments={})
    assert node_id(1) in snapshot.node_verdicts
    (drop,) = plan_of(snapshot, NOW_S).verdicts
    assert isinstance(drop, DeleteVerdict)
    assert drop.verdict == NodeVerdict(node_id(1))


def test_a_removed_nodes_verdict_is_timestamped_with_the_leaders_clock() -> None:
    """Any scheduler notes that a node is gone; from when the leader sees it, the time runs."""
    snapshot = removed(NodeCondition.READY)
    for now_s in (NOW_S - 600.0, NOW_S + 600.0):
        (put,) = plan_of(snapshot, now_s).verdicts
        assert isinstance(put, StoreVerdict)
        assert put.verdict == NodeVerdict(node_id(1), now_s)
