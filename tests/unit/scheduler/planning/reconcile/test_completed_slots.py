"""A plain service that has exited with 0 does not run again because its node goes away."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, NodeCondition
from dray.scheduler.planning.reconcile import CreateTask, NodeObservation, ObservedState, reconcile
from dray.scheduler.planning.reconcile.actions import (
    DeleteVerdict,
    ForgetTask,
    MoveTask,
    StoreVerdict,
)
from dray.scheduler.store.core.records import JobVerdict
from tests.support.builders import (
    CountingIds,
    a_node,
    a_record,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)
from tests.unit.dray.compose.loading import load_project

SEED = a_task(1, a_slot(1, "seed"))
RESULT = JobVerdict(SEED.slot, 1, 0, "", node_id(1), task_id=SEED.task_id, attempt=1)


def plan(*, tasks=(), state=None, is_down=False, is_stored=False, options="", others=""):
    """Plan a cluster of two nodes, whose first has the tasks and reports this state."""
    text = f"services:\n  seed: {{image: seed, {options}}}\n  {others}"
    records = [a_record(spec) for spec in load_project(text).services]
    snapshot = a_snapshot(records, {1: list(tasks)}, nodes=[a_node(1), a_node(2)])
    snapshot = replace(snapshot, job_verdicts={SEED.slot: RESULT} if is_stored else {})
    conditions = {1: NodeCondition.DOWN if is_down else NodeCondition.READY, 2: NodeCondition.READY}
    nodes = {node_id(n): NodeObservation(c, 0.0, an_info(n)) for n, c in conditions.items()}
    attempts = {SEED.task_id: AttemptReport(SEED.task_id, 1, state)} if state else {}
    return reconcile(snapshot, ObservedState(nodes, attempts), 1_000.0, CountingIds())


def list_started(planned):
    """Return the services that get a new task."""
    return [a.slot.service for a in planned.actions if isinstance(a, CreateTask | MoveTask)]


@pytest.mark.parametrize("is_down", [False, True])
def test_the_result_is_stored_before_the_task_is_touched(is_down):
    """The next leader may never hear from its node."""
    planned = plan(tasks=[SEED], state=AttemptState.COMPLETED, is_down=is_down)
    assert RESULT in [c.verdict for c in planned.verdicts if isinstance(c, StoreVerdict)]
    assert not planned.actions


def test_the_task_of_a_lost_node_is_removed_and_not_replaced():
    """Even by a leader that has no report of it."""
    [action] = plan(tasks=[SEED], is_down=True, is_stored=True).actions
    assert isinstance(action, ForgetTask)
    assert not plan(is_stored=True).actions


def test_a_failed_task_of_a_lost_node_is_replaced():
    """Its node may be why it has failed."""
    assert list_started(plan(tasks=[SEED], state=AttemptState.FAILED, is_down=True)) == ["seed"]


@pytest.mark.parametrize(
    "dependency", ["[seed]", "{seed: {condition: service_healthy, required: false}}"]
)
def test_what_depends_on_it_starts_without_its_task(dependency):
    """Otherwise a failover would wait forever."""
    others = f"web: {{image: web, depends_on: {dependency}}}"
    assert list_started(plan(is_stored=True, others=others)) == ["web"]


@pytest.mark.parametrize(
    ("situation", "started"),
    [
        ({"options": "restart: always"}, ["seed"]),
        ({"options": "scale: 0"}, []),
        ({"tasks": [SEED], "state": AttemptState.RUNNING}, []),
    ],
    ids=["new policy", "stopped", "its node has restarted it"],
)
def test_the_result_is_deleted_once_it_no_longer_holds(situation, started):
    """So a later start, or a failover of what runs again, gets a task."""
    planned = plan(is_stored=True, **situation)
    assert RESULT in [c.verdict for c in planned.verdicts if isinstance(c, DeleteVerdict)]
    assert list_started(planned) == started
