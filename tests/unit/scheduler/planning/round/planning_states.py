"""Builds the context of one round, for tests that hand a part of the planner its input."""

from __future__ import annotations

from dataclasses import replace

from dray.model import AttemptReport, AttemptState, Health, NodeCondition
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from tests.support.builders import CountingIds, an_info, node_id

NOW_S = 10_000.0
N1, N2, N3 = map(node_id, (1, 2, 3))


def build_context(snapshot, *, nodes=None, attempts=None, checks=None):
    """Return a context in which all nodes are ready and all tasks serve.

    Args:
        nodes: Changed fields of the nodes' observations, by node id; None: it is unknown.
        attempts: Likewise for the tasks' reports.
        checks: What nodes have confirmed; None: a preview, which asks no node.
    """
    ready = {
        key: NodeObservation(
            NodeCondition.READY,
            0.0,
            an_info(number),
            has_reported_all_attempts=True,
        )
        for number, key in enumerate((N1, N2, N3), 1)
        if key in snapshot.nodes
    }
    serving = {
        task.task_id: AttemptReport(task.task_id, 1, AttemptState.RUNNING, Health.HEALTHY)
        for assignment in snapshot.assignments.values()
        for task in assignment.tasks
    }
    observed = ObservedState(_change(ready, nodes), _change(serving, attempts), node_checks=checks)
    return PlanningContext(snapshot, observed, NOW_S, CountingIds())


def _change(items, changes):
    fields = {key: (changes or {}).get(key, {}) for key in items}
    return {key: replace(items[key], **fields[key]) for key in items if fields[key] is not None}
