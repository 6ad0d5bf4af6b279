"""A plain service that exits with 0 stays exited, whatever has become of its update."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, NodeCondition, RevisionOutcome
from dray.scheduler.planning.reconcile.inputs.task_index import TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.views import RolloutState, SlotState
from tests.contract.reconcile.builders import compose_world
from tests.contract.reconcile.test_one_shot import with_new_image
from tests.support.builders import a_key, a_record

RUNNING, COMPLETED, FAILED = AttemptState.RUNNING, AttemptState.COMPLETED, AttemptState.FAILED
SEED = a_key("seed")


def run(world, state_by_revision, rounds=8, round_s=10.0):
    """Let each task reach the state of its revision; return the revisions of the new tasks."""
    known, started = {task.task_id for task in world.all_tasks()}, {}
    for _ in range(rounds):
        world.carry_out(world.plan())
        for task in world.all_tasks():
            if task.task_id not in known:
                started[task.task_id] = task.service_revision
            state = AttemptState.STOPPED if task.stop else state_by_revision[task.service_revision]
            exit_code = {COMPLETED: 0, FAILED: 1}.get(state)
            world.attempts[task.task_id] = AttemptReport(
                task.task_id, 1, state, exit_code=exit_code
            )
        world.now_unix_s += round_s
    return list(started.values())


def updated_while_running(outcome=RevisionOutcome.UNKNOWN, **keys):
    """Return a world whose service gets revision 2 before revision 1 has exited."""
    world = compose_world(seed=keys)
    assert run(world, {1: RUNNING}) == [1]
    old = world.services[SEED]
    world.revisions[SEED, 1] = replace(old, outcome=outcome)
    world.services[SEED] = a_record(with_new_image(old.spec), revision=2)
    return world


def lose_node(world):
    """Declare the task's node down."""
    (number,) = (number for number, tasks in world.tasks.items() if tasks)
    world.conditions[number] = NodeCondition.DOWN


def drain_node(world):
    """Drain the task's node."""
    world.drained |= {number for number, tasks in world.tasks.items() if tasks}


def read_rollout_state(world):
    """Return the state of the service's stored rollout."""
    return world.snapshot().rollouts[SEED].state


@pytest.mark.parametrize("leave", [lose_node, drain_node])
def test_the_revision_that_a_rollback_restored_does_not_run_again(leave):
    """Its result is judged against that revision, not against the newest one."""
    world = updated_while_running()
    assert run(world, {1: RUNNING, 2: FAILED})[0] == 2
    assert read_rollout_state(world) is RolloutState.ROLLED_BACK
    states = {1: COMPLETED}
    run(world, states)
    leave(world)
    assert run(world, states) == []
    snapshot, index = world.snapshot(), TaskIndex()
    index.update(snapshot)
    (slot,) = ClusterState(snapshot, index, None, world.now_unix_s).tasks_of(SEED)
    assert (slot.task_id, slot.state, slot.service_revision) == (None, SlotState.COMPLETED, 1)


@pytest.mark.parametrize("leave", [lose_node, drain_node])
def test_an_update_whose_task_completes_and_leaves_during_the_watch_ends_without_a_rerun(leave):
    """The stored result stands in for the task that the rollout watches."""
    world = updated_while_running(deploy={"update_config": {"monitor": "1m"}}, restart="no")
    states = {1: RUNNING, 2: COMPLETED}
    assert run(world, states, round_s=1.0) == [2]
    assert read_rollout_state(world) is RolloutState.RUNNING
    leave(world)
    assert run(world, states, rounds=12) == []
    assert read_rollout_state(world) is RolloutState.COMPLETED


def test_a_paused_update_neither_reruns_its_completed_task_nor_counts_as_recovered():
    """With `on-failure`, a server that exits with 0 has failed its update."""
    update = {"failure_action": "pause", "order": "stop-first"}
    world = updated_while_running(deploy={"update_config": update}, restart="on-failure")
    states = {1: RUNNING, 2: COMPLETED}
    assert run(world, states) == [2]
    lose_node(world)
    assert run(world, states, rounds=12) == []
    assert read_rollout_state(world) is RolloutState.PAUSED


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        (RevisionOutcome.FAILED, RolloutState.COMPLETED),
        (RevisionOutcome.SERVED, RolloutState.ROLLED_BACK),
    ],
)
def test_an_exit_with_0_is_a_success_if_the_revision_before_kept_failing(outcome, expected):
    """The fix of a migration with `restart: on-failure` is not rolled back."""
    world = updated_while_running(outcome, restart="on-failure")
    run(world, {1: RUNNING, 2: COMPLETED})
    assert read_rollout_state(world) is expected
