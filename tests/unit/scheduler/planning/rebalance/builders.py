"""Builds the inputs of a rebalancing run, and advances it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from dray.model import AttemptReport, AttemptState, NodeCondition, RebalanceMode, TaskAssignment
from dray.names import RequestId, TaskId
from dray.scheduler.planning.rebalance import RebalancingStep, advance_rebalancing
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.records import MovesRecord, RebalanceOrder
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RebalanceGoal, RebalanceSettings
from tests.support.builders import CountingIds, an_id, an_info, node_id

NOW_S = 1_700_000_000.0  # 22:13 UTC
ORDER = RebalanceOrder(RequestId(an_id(77)), RebalanceGoal.EVEN, 100)
ON = RebalanceSettings(RebalanceMode.ON)


def a_situation(
    snapshot: Snapshot,
    *,
    now_s: float = NOW_S,
    reports: Mapping[TaskId, AttemptReport] | None = None,
) -> PlanningContext:
    """Return the cluster with all nodes ready, and all tasks running but for what is reported."""
    nodes = {
        each: NodeObservation(NodeCondition.READY, NOW_S - 60.0, an_info(number))
        for number in (1, 2, 3)
        for each in [node_id(number)]
    }
    attempts = {
        task.task_id: AttemptReport(task.task_id, 1, AttemptState.RUNNING)
        for assignment in snapshot.assignments.values()
        for task in assignment.tasks
    }
    return PlanningContext(
        snapshot, ObservedState(nodes, {**attempts, **(reports or {})}), now_s, CountingIds()
    )


def step(situation: PlanningContext) -> RebalancingStep:
    """Take one step."""
    return advance_rebalancing(situation, ClusterViewBuilder())


def with_tasks(
    snapshot: Snapshot, number: int, tasks: Iterable[TaskAssignment], moves: MovesRecord
) -> Snapshot:
    """Return the store with further tasks on a node."""
    like = snapshot.assignments[node_id(1)]
    known = snapshot.assignments.get(node_id(number), replace(like, tasks=()))
    held = replace(known, node_id=node_id(number), tasks=(*known.tasks, *tasks))
    return replace(snapshot, assignments={**snapshot.assignments, held.node_id: held}, moves=moves)
