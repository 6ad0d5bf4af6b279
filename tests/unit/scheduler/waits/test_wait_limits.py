"""A wait ends in time, whatever its tasks report."""

from __future__ import annotations

from dataclasses import replace

from dray.model import (
    PORT_TIMEOUT_S,
    AttemptState,
    Health,
    NodeCondition,
    ProjectSpec,
    TaskPorts,
)
from dray.scheduler.features.waits.core.wait import Wait
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.records import ProjectRecord
from dray.views import ChangeKind, ServiceChange, WaitOutcome, WaitPosition, WaitQuery
from dray.views.waits import DEFAULT_WAIT_S
from tests.support.builders import a_record, a_snapshot, a_task, node_id, task_id


def test_the_default_timeout_pauses_only_for_as_long_as_a_task_may_take_to_listen():
    """Its node is lost meanwhile, so the last report says forever that a port is missing."""
    snapshot = a_snapshot([a_record()], {1: [a_task(1)]})
    snapshot = replace(snapshot, projects={"shop": ProjectRecord(ProjectSpec("shop"))})
    report = ObservedAttempt(
        task_id(1), 1, AttemptState.RUNNING, Health.STARTING, ports=TaskPorts(missing=(80,))
    )
    nodes = {node_id(1): NodeObservation(NodeCondition.DOWN, 0.0)}
    memory = LeaderState(ObservedState(nodes, {task_id(1): report}))
    state = ClusterState(snapshot, TaskIndex(snapshot), memory)
    wait = Wait(
        WaitQuery("shop", (ServiceChange("web", ChangeKind.CREATED, 1),)), WaitPosition(), 0
    )
    end_s = PORT_TIMEOUT_S + DEFAULT_WAIT_S

    for now_s in (0.0, DEFAULT_WAIT_S + 1, end_s - 1):
        response = wait.observe(state, now_s)
        assert (response.result, response.position.remaining_s) == (None, end_s - now_s)
    assert wait.observe(state, end_s).result.outcome is WaitOutcome.TIMED_OUT
