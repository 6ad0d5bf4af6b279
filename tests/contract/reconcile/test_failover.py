"""A healthy task ends only when its successor serves; a task that cannot run is moved."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptState,
    FailureAction,
    Fault,
    FaultKind,
    Health,
    Mount,
    MountKind,
    NodeCondition,
    RestartCondition,
    RestartPolicy,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    UpdateOrder,
    UpdatePolicy,
)
from dray.scheduler.planning.reconcile import ActionReason, MoveTask, StopTask, reconcile
from dray.scheduler.planning.reconcile.global_slots import NODE_RETURN_TIMEOUT_S
from dray.scheduler.planning.reconcile.inputs.planning_context import ENGINE_UNRESPONSIVE_GRACE_S
from tests.contract.reconcile.builders import change_service, report
from tests.contract.reconcile.world import World
from tests.support.builders import a_container, a_key, a_record, a_service, node_id


def settled(spec=None):
    """Return a world in which a service runs, the node of its first task, and that task."""
    world = World.of(a_record(spec or a_service()))
    world.settle()
    number = next(number for number, tasks in world.tasks.items() if tasks)
    return world, number, world.tasks[number][0]


def start_successor(world, old, state=AttemptState.RUNNING, health=Health.STARTING):
    """Carry out the plan, and return the new task, which does not serve."""
    world.carry_out(world.plan())
    (new,) = (task for task in world.all_tasks() if task.task_id != old.task_id)
    report(world, new, state, health)
    assert world.plan().actions == ()
    return new


def stops(plan):
    """Return the tasks that a plan stops, and why; it must do nothing else."""
    assert all(isinstance(action, StopTask) for action in plan.actions), plan.actions
    return [(action.task_id, action.reason) for action in plan.actions]


def plan_with(world, number, **observed):
    """Return the plan when more is known of one node."""
    seen = world.observed()
    nodes = {**seen.nodes, node_id(number): replace(seen.nodes[node_id(number)], **observed)}
    return reconcile(world.snapshot(), replace(seen, nodes=nodes), world.now_unix_s, world.ids)


def plan_without_engine(world, number, away_s=ENGINE_UNRESPONSIVE_GRACE_S):
    """Return the plan when a node's engine has not responded for some time."""
    return plan_with(world, number, engine_unresponsive_since_unix_s=world.now_unix_s - away_s)


def test_a_returning_node_keeps_its_task_and_the_replacement_is_cancelled():
    """Nothing ends while the node is on its way back, or before it has reported again."""
    world, number, old = settled()
    world.conditions[number] = NodeCondition.DOWN
    new = start_successor(world, old)
    world.conditions[number] = NodeCondition.UNREACHABLE
    assert world.plan().actions == ()
    world.conditions[number] = NodeCondition.READY
    assert plan_with(world, number, is_catching_up=True).actions == ()
    assert stops(world.plan()) == [(new.task_id, ActionReason.NOT_NEEDED)]


@pytest.mark.parametrize(
    ("state", "health", "stays"),
    [
        (AttemptState.PULLING, Health.NONE, False),
        (AttemptState.STARTING, Health.NONE, True),
        (AttemptState.RUNNING, Health.STARTING, True),
        (AttemptState.RUNNING, Health.UNHEALTHY, False),
        (AttemptState.REJECTED, Health.NONE, False),
    ],
)
def test_a_drain_keeps_a_starting_replacement_while_no_task_serves(state, health, stays):
    """It could be ready by the time that a stop reaches it. Once it serves, it moves as usual."""
    world, number, old = settled()
    world.conditions[number] = NodeCondition.DOWN
    new = start_successor(world, old)
    report(world, new, state, health=health)
    world.drained.add(next(n for n, tasks in world.tasks.items() if new in tasks))
    plan = world.plan()
    assert (plan.actions == ()) is stays
    assert any("once it serves or fails" in note.message for note in plan.notes) is stays
    report(world, new, health=Health.HEALTHY)
    (move,) = (action for action in world.plan().actions if isinstance(action, MoveTask))
    assert (move.old_task_id, move.reason) == (new.task_id, ActionReason.NODE_DRAINED)
    assert move.order is UpdateOrder.START_FIRST


def test_after_a_node_reboot_the_replacement_is_kept_if_it_is_healthy_first():
    """Both start; the replacement is ready first."""
    world, number, old = settled()
    world.conditions[number] = NodeCondition.DOWN
    new = start_successor(world, old)
    world.conditions[number] = NodeCondition.READY
    report(world, old, AttemptState.PULLING)
    assert world.plan().actions == ()
    report(world, new, health=Health.HEALTHY)
    assert stops(world.plan()) == [(old.task_id, ActionReason.NOT_NEEDED)]


@pytest.mark.parametrize("state", [AttemptState.PULLING, AttemptState.REJECTED])
def test_reactivating_a_drained_node_stops_the_replacement_that_has_not_started(state):
    """The successor that cannot start is the one that ends."""
    world, number, old = settled()
    world.drained.add(number)
    new = start_successor(world, old, state)
    world.drained.clear()
    assert [action.task_id for action in world.plan().actions] == [new.task_id]


def test_a_global_task_on_a_down_node_is_kept_until_the_return_timeout():
    """No other node could replace it; after minutes it is forgotten."""
    world, number, task = settled(a_service(mode=ServiceMode(ServiceModeKind.GLOBAL, 0)))
    world.conditions[number] = NodeCondition.DOWN
    since_unix_s = world.now_unix_s
    plan = plan_with(world, number, condition_since_unix_s=since_unix_s)
    assert (plan.actions, plan.wake_at_unix_s) == ((), since_unix_s + NODE_RETURN_TIMEOUT_S)
    world.now_unix_s += NODE_RETURN_TIMEOUT_S
    plan = plan_with(world, number, condition_since_unix_s=since_unix_s)
    assert [action.task_id for action in plan.actions] == [task.task_id]


@pytest.mark.parametrize(
    ("own_s", "zone", "delay_s"),
    [(None, "", 60.0), (20.0, "", 20.0), (0.0, "", 0.0), (None, "b", 120.0), (20.0, "b", 20.0)],
)
def test_the_failover_delay_of_a_service_overrides_the_clusters(own_s, zone, delay_s):
    """The plan names the time, and says why it waits."""
    world, number, _ = settled(a_service(dray=ServiceExtensions(failover_delay_s=own_s)))
    world.conditions[number] = NodeCondition.DOWN
    seen, since_unix_s = world.observed(), world.now_unix_s
    down = replace(
        seen.nodes[node_id(number)], condition_since_unix_s=since_unix_s, cut_off_zone=zone
    )
    seen = replace(seen, nodes={**seen.nodes, node_id(number): down})

    def plan_after(seconds):
        snapshot = world.snapshot()
        snapshot = replace(snapshot, cluster=replace(snapshot.cluster, failover_delay_s=60.0))
        return reconcile(snapshot, seen, since_unix_s + seconds, world.ids)

    if delay_s:
        world.carry_out(plan_after(0.0))
        waiting = plan_after(delay_s - 1.0)
        assert (waiting.actions, waiting.wake_at_unix_s) == ((), since_unix_s + delay_s)
        assert any("failover delay" in note.message for note in waiting.notes)
    assert [action.reason for action in plan_after(delay_s).actions] == [ActionReason.NODE_DOWN]


@pytest.mark.parametrize(
    ("state", "health"),
    [
        (AttemptState.PULLING, Health.NONE),
        (AttemptState.CREATING, Health.NONE),
        (AttemptState.RUNNING, Health.STARTING),
        (AttemptState.RUNNING, Health.UNHEALTHY),
    ],
)
def test_unhealthy_and_starting_tasks_move_once_the_engine_is_down_past_its_grace(state, health):
    """They move once the engine has been away for longer than its restart takes."""
    world, number, task = settled()
    report(world, task, state, health)
    assert plan_without_engine(world, number, ENGINE_UNRESPONSIVE_GRACE_S - 1.0).actions == ()
    (move,) = plan_without_engine(world, number).actions
    assert (move.reason, move.order) == (ActionReason.ENGINE_UNAVAILABLE, UpdateOrder.START_FIRST)


@pytest.mark.parametrize("has_data", [False, True])
@pytest.mark.parametrize("health", [Health.HEALTHY, Health.UNHEALTHY])
def test_only_an_unhealthy_task_without_volumes_moves_off_a_node_with_a_full_disk(health, has_data):
    """Its node cannot restart it."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),) * has_data
    world, number, task = settled(a_service(container=replace(a_container(), mounts=mounts)))
    report(world, task, health=health)
    seen = world.observed()
    full = replace(seen.nodes[node_id(number)], faults=(Fault(FaultKind.DISK_FULL, 0.0, ""),))
    seen = replace(seen, nodes={**seen.nodes, node_id(number): full})
    actions = reconcile(world.snapshot(), seen, 0.0, world.ids).actions
    moves = [(ActionReason.DISK_FULL, UpdateOrder.START_FIRST)]
    is_stuck = health is Health.UNHEALTHY and not has_data
    assert [(move.reason, move.order) for move in actions] == (moves if is_stuck else [])


@pytest.mark.parametrize(("exit_code", "moves"), [(137, True), (0, False), (None, False)])
def test_a_task_without_restarts_leaves_a_full_disk_only_after_a_failure(exit_code, moves):
    """Its node could not store the exit, so it still reports the task as running."""
    spec = a_service()
    task_template = replace(spec.task, restart=RestartPolicy(RestartCondition.NONE))
    world, number, task = settled(replace(spec, task=task_template))
    seen = world.observed()
    dead = replace(seen.attempts[task.task_id], health=Health.UNHEALTHY, exit_code=exit_code)
    full = replace(seen.nodes[node_id(number)], faults=(Fault(FaultKind.DISK_FULL, 0.0, ""),))
    seen = replace(seen, nodes={**seen.nodes, node_id(number): full}, attempts={task.task_id: dead})
    assert bool(reconcile(world.snapshot(), seen, 0.0, world.ids).actions) is moves


def test_healthy_stateful_and_started_job_tasks_stay_on_an_engineless_node():
    """A healthy task, a task with local data, and a job that has started."""
    world, number, _ = settled()
    assert plan_without_engine(world, number).actions == ()
    with_data = replace(a_container(), mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    job = a_service(mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    for spec in (a_service(container=with_data), job):
        world, number, task = settled(spec)
        report(world, task, health=Health.UNHEALTHY)
        assert plan_without_engine(world, number).actions == ()


def test_an_update_does_not_wait_for_a_node_without_an_engine():
    """The node could never report the end of the old task."""
    world, number, task = settled()
    world.revisions[a_key(), task.service_revision] = world.services[a_key()]
    world.services[a_key()] = a_record(a_service(image="web:2"), revision=2)
    world.carry_out(replace(world.plan(), actions=()))
    (move,) = plan_without_engine(world, number).actions
    assert isinstance(move, MoveTask)
    assert move.order is UpdateOrder.START_FIRST
    world.tasks[number] = [replace(task, stop=True)]
    assert world.plan().actions == ()
    (create,) = plan_without_engine(world, number).actions
    assert create.service_revision == 2


def test_rolling_back_a_start_first_update_keeps_the_running_old_task():
    """Stop-first is the default order of rollbacks."""
    update = UpdatePolicy(order=UpdateOrder.START_FIRST, failure_action=FailureAction.ROLLBACK)
    world, _, old = settled(a_service(update=update))
    change_service(world, a_service(image="web:2", update=update))
    report(world, start_successor(world, old), health=Health.UNHEALTHY)
    for _ in range(3):
        world.carry_out(world.plan())
    assert [task for task in world.all_tasks() if not task.stop] == [old]


def test_after_a_node_outage_mid_update_the_old_healthy_task_stays_not_the_new_one():
    """The old task and its starting successor are cut off together, and both run."""
    update = UpdatePolicy(order=UpdateOrder.START_FIRST)
    world, number, old = settled(a_service(update=update))
    change_service(world, a_service(image="web:2", update=update))
    new = start_successor(world, old)
    world.tasks = {node: [old, new] if node == number else [] for node in world.tasks}
    world.conditions[number] = NodeCondition.DOWN
    world.carry_out(world.plan())
    world.conditions[number] = NodeCondition.READY
    world.carry_out(world.plan())
    assert world.tasks[number] == [old]


def test_a_scale_down_keeps_a_healthy_replica_until_the_remaining_one_serves():
    """Of three replicas the first one is unhealthy, and one is asked for."""
    world, _, _ = settled(a_service(replicas=3))
    first, second, third = sorted(world.all_tasks(), key=lambda task: task.slot)
    report(world, first, health=Health.UNHEALTHY)
    change_service(world, a_service(replicas=1))
    plan = world.plan()
    assert stops(plan) == [(third.task_id, ActionReason.SCALED_DOWN)]
    world.carry_out(plan)
    report(world, first, health=Health.HEALTHY)
    assert stops(world.plan()) == [(second.task_id, ActionReason.SCALED_DOWN)]


def test_a_job_that_is_reverted_while_it_runs_runs_again():
    """The result of the first revision says nothing once the second one has changed the data."""
    mode = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
    world, _, task = settled(a_service(mode=mode))
    report(world, task, AttemptState.COMPLETED)
    for _ in range(2):
        world.carry_out(world.plan())
    for image in ("web:2", "web:1"):
        change_service(world, a_service(mode=mode, image=image))
        world.settle()
    assert [task.service_revision for task in world.all_tasks()] == [3]
