"""A plain service that exits with 0 stays exited, whatever has become of its update."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    Dependency,
    DependencyCondition,
    ExpectedPorts,
    NodeCondition,
    RestartCondition,
)
from dray.scheduler.planning.reconcile.inputs.task_index import TaskIndex
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.store.core.usage_records import PortsVerdict
from dray.views import RolloutState, SlotState
from tests.contract.reconcile.builders import compose_world, with_new_image
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record, a_service

RUNNING, COMPLETED, FAILED = AttemptState.RUNNING, AttemptState.COMPLETED, AttemptState.FAILED
RETRYING = "failed, and waiting for its restart"
SEED = a_key("seed")


def report(task_id, state, now_s):
    """Return a node's report of a task."""
    if state is RETRYING:
        failed = AttemptReport(task_id, 1, FAILED, exit_code=1, short_runs_s=(1.0,))
        return replace(failed, next_attempt_unix_s=now_s + 5)
    exit_code = {COMPLETED: 0, FAILED: 1}.get(state)
    started_s = now_s if state is COMPLETED else 0.0
    return AttemptReport(task_id, 1, state, exit_code=exit_code, started_unix_s=started_s)


def run(world, state_by_revision, rounds=8, round_s=10.0):
    """Let each task reach the state of its revision; return the revisions of the new tasks."""
    known, started = {task.task_id for task in world.all_tasks()}, {}
    for _ in range(rounds):
        world.carry_out(world.plan())
        for task in world.all_tasks():
            if task.task_id not in known:
                started[task.task_id] = task.service_revision
            state = AttemptState.STOPPED if task.stop else state_by_revision[task.service_revision]
            world.attempts[task.task_id] = report(task.task_id, state, world.now_unix_s)
        world.now_unix_s += round_s
    return list(started.values())


def updated_while_running(replicas=1, old_state=RUNNING, **keys):
    """Return a world whose service gets revision 2 before revision 1 has exited."""
    world = compose_world(seed={"scale": replicas, **keys})
    assert run(world, {1: old_state}) == [1] * replicas
    old = world.revisions[SEED, 1] = world.services[SEED]
    world.services[SEED] = a_record(with_new_image(old.spec, replicas), revision=2)
    return world


def lose_node(world):
    """Declare the task's node down."""
    number = next(number for number, tasks in world.tasks.items() if tasks)
    world.conditions[number] = NodeCondition.DOWN


def drain_node(world):
    """Drain the task's node."""
    world.drained |= {number for number, tasks in world.tasks.items() if tasks}


def describe_slot(world):
    """Return the task, the state and the revision that users see."""
    snapshot, index = world.snapshot(), TaskIndex()
    index.update(snapshot)
    (slot,) = ClusterState(snapshot, index, None, world.now_unix_s).tasks_of(SEED)
    return slot.task_id, slot.state, slot.service_revision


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
    assert describe_slot(world) == (None, SlotState.COMPLETED, 1)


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
    """Workers with `on-failure` that exit with 0 have failed their update."""
    update = {"failure_action": "pause", "order": "stop-first", "parallelism": 0}
    world = updated_while_running(2, deploy={"update_config": update}, restart="on-failure")
    states = {1: RUNNING, 2: COMPLETED}
    assert run(world, states) == [2, 2]
    lose_node(world)
    assert run(world, states, rounds=12) == []
    assert read_rollout_state(world) is RolloutState.PAUSED


def test_a_migration_that_replaces_a_hanging_one_completes_its_update():
    """With `on-failure`, its exit with 0 is no failure."""
    world = updated_while_running(restart="on-failure")
    assert run(world, {1: RUNNING, 2: COMPLETED}) == [2]
    assert read_rollout_state(world) is RolloutState.COMPLETED


def test_the_fix_of_a_failing_migration_may_fail_before_it_completes():
    """Its database may still be starting, and a rollback would restore the failure."""
    world = updated_while_running(restart="on-failure", old_state=RETRYING)
    assert run(world, {1: RETRYING, 2: RETRYING}) == [2]
    assert run(world, {2: COMPLETED}) == []
    assert not world.snapshot().rollouts


def test_a_paused_update_ends_as_soon_as_its_migration_completes():
    """Otherwise the next `dray up` would retry the update, and run the migration again."""
    update = {"failure_action": "pause"}
    world = updated_while_running(deploy={"update_config": update}, restart="on-failure")
    run(world, {1: RUNNING, 2: RETRYING})
    assert read_rollout_state(world) is RolloutState.PAUSED
    assert run(world, {2: COMPLETED}, rounds=2, round_s=0.1) == []
    assert not world.snapshot().rollouts


@pytest.mark.parametrize("leave", [lose_node, drain_node])
def test_a_revision_that_completes_after_its_rollback_failed_is_not_replaced(leave):
    """Neither the revision that has failed nor its own starts without a user."""
    world = updated_while_running(restart="on-failure")
    run(world, {1: RUNNING, 2: RUNNING}, rounds=3, round_s=0.1)
    assert run(world, {1: RETRYING, 2: RETRYING}, round_s=1.0) == [1]
    assert read_rollout_state(world) is RolloutState.PAUSED
    assert run(world, {1: COMPLETED}) == []
    leave(world)
    assert run(world, {1: COMPLETED}) == []
    assert describe_slot(world) == (None, SlotState.COMPLETED, 1)


def test_the_waiting_retry_of_a_servers_paused_update_starts_no_earlier_revision(monkeypatch):
    """The failed revision may have converted the data."""
    update = {"failure_action": "pause", "order": "stop-first"}
    world = updated_while_running(deploy={"update_config": update}, restart="no")
    ports, read = {SEED: PortsVerdict(SEED, ExpectedPorts((80,)))}, World.snapshot
    monkeypatch.setattr(World, "snapshot", lambda self: replace(read(self), port_verdicts=ports))
    assert run(world, {1: RUNNING, 2: COMPLETED}) == [2]
    failed = world.revisions[SEED, 2] = world.services[SEED]
    waits = (Dependency("db", DependencyCondition.HEALTHY),)
    retry = replace(failed.spec, task=replace(failed.spec.task, force=1), depends_on=waits)
    world.services[SEED] = a_record(retry, revision=3)
    world.services[a_key("db")] = a_record(a_service("db"), revision=9)
    assert run(world, {2: COMPLETED, 9: AttemptState.STARTING}) == [9]
    assert world.snapshot().rollouts[SEED].to_revision == 3


def test_the_retry_of_a_servers_paused_update_is_monitored_although_its_task_is_gone(monkeypatch):
    """Otherwise its exit with 0 would be a success."""
    update = {"failure_action": "pause", "order": "stop-first"}
    world = updated_while_running(deploy={"update_config": update}, restart="no")
    ports, read = {SEED: PortsVerdict(SEED, ExpectedPorts((80,)))}, World.snapshot
    monkeypatch.setattr(World, "snapshot", lambda self: replace(read(self), port_verdicts=ports))
    run(world, {1: RUNNING, 2: COMPLETED})
    drain_node(world)
    run(world, {2: COMPLETED})
    assert not world.all_tasks()
    failed = world.revisions[SEED, 2] = world.services[SEED]
    retry = replace(failed.spec, task=replace(failed.spec.task, force=1))
    world.services[SEED] = a_record(retry, revision=3)
    assert run(world, {3: COMPLETED}) == [3]
    rollout = world.snapshot().rollouts[SEED]
    assert (rollout.state, rollout.to_revision) == (RolloutState.PAUSED, 3)


def test_a_paused_update_keeps_an_old_result_whatever_the_new_restart_policy_is():
    """The slot is not updated, so the policy of its own revision applies."""
    world = updated_while_running(restart="on-failure")
    spec = world.services[SEED].spec
    always = replace(spec.task.restart, condition=RestartCondition.ANY)
    spec = replace(spec, task=replace(spec.task, restart=always))
    world.services[SEED] = a_record(spec, revision=2)
    run(world, {1: RUNNING, 2: RUNNING}, rounds=3, round_s=0.1)
    run(world, {1: RETRYING, 2: RETRYING}, round_s=1.0)
    assert read_rollout_state(world) is RolloutState.PAUSED
    assert run(world, {1: COMPLETED}) == []
    lose_node(world)
    assert run(world, {1: COMPLETED}) == []
