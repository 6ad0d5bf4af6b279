"""A plain service that has ended by itself does not run again because its node goes away."""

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
from dray.scheduler.planning.reconcile.inputs.task_index import TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.records import JobVerdict
from dray.views import SlotState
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


def plan(
    *,
    tasks=(),
    state=None,
    is_down=False,
    is_stored=False,
    options="",
    others="",
    exit_code=None,
    slot=SEED.slot,
):
    """Plan a cluster of two nodes, whose first has the tasks and reports this state."""
    text = f"services:\n  seed: {{image: seed, {options}}}\n  {others}"
    records = [a_record(spec) for spec in load_project(text).services]
    snapshot = a_snapshot(records, {1: list(tasks)}, nodes=[a_node(1), a_node(2)])
    result = replace(RESULT, slot=slot, exit_code=exit_code or 0)
    snapshot = replace(snapshot, job_verdicts={slot: result} if is_stored else {})
    conditions = {1: NodeCondition.DOWN if is_down else NodeCondition.READY, 2: NodeCondition.READY}
    nodes = {node_id(n): NodeObservation(c, 0.0, an_info(n)) for n, c in conditions.items()}
    attempts = (
        {SEED.task_id: AttemptReport(SEED.task_id, 1, state, exit_code=exit_code)} if state else {}
    )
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


def test_a_global_service_that_has_ended_does_not_run_again_when_its_node_returns():
    """The result outlasts the node's absence. The other node still gets its first run."""
    options = "deploy: {mode: global}, restart: on-failure"
    task = a_task(1, a_slot(2, "seed"))  # the first node's slot
    result = replace(RESULT, slot=task.slot)
    planned = plan(tasks=[task], state=AttemptState.COMPLETED, options=options)
    assert result in [c.verdict for c in planned.verdicts if isinstance(c, StoreVerdict)]
    planned = plan(is_stored=True, is_down=True, options=options, slot=task.slot)
    assert not any(isinstance(change, DeleteVerdict) for change in planned.verdicts)
    planned = plan(is_stored=True, options=options, slot=task.slot)
    assert [action.slot.slot for action in planned.actions] == [3]


@pytest.mark.parametrize("options", ["", "restart: on-failure:3"])
def test_a_task_that_has_failed_for_good_is_not_repeated_when_its_node_is_lost(options):
    """It may have changed data before it failed."""
    failed = {"is_down": True, "options": options, "exit_code": 3}
    planned = plan(tasks=[SEED], state=AttemptState.FAILED, **failed)
    assert not planned.actions
    stored = [c.verdict for c in planned.verdicts if isinstance(c, StoreVerdict)]
    assert replace(RESULT, exit_code=3) in stored
    [action] = plan(tasks=[SEED], is_stored=True, **failed).actions
    assert isinstance(action, ForgetTask)
    assert not plan(is_stored=True, **failed).actions
    assert list_started(plan(is_stored=True, exit_code=3, options="restart: on-failure")) == [
        "seed"
    ]


@pytest.mark.parametrize("state", [AttemptState.REJECTED, AttemptState.RUNNING])
def test_a_task_of_a_lost_node_that_has_not_ended_by_itself_is_replaced(state):
    """It has never started, or it was running."""
    assert list_started(plan(tasks=[SEED], state=state, is_down=True)) == ["seed"]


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


def test_a_failure_without_its_task_is_still_shown_and_retried_by_up():
    """Otherwise the service would seem to wait for a node, and `up` would leave it down."""
    [spec] = load_project("services: {seed: {image: seed}}").services
    record = a_record(spec)
    snapshot = replace(a_snapshot([record]), job_verdicts={SEED.slot: replace(RESULT, exit_code=3)})
    state = ClusterState(snapshot, TaskIndex(snapshot), LeaderState(ObservedState()), 1_000.0)
    tasks = state.tasks_of(SEED.slot.service_key)
    assert [task.state for task in tasks] == [SlotState.FAILED]
    assert state.count_failed_slots(SEED.slot.service_key, tasks) == 1
    assert state.has_service_failed(SEED.slot.service_key)
