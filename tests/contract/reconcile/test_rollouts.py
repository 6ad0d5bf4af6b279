"""Every planner replaces tasks of an older revision as the update policy says."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    Autoscale,
    ConstraintOp,
    FailureAction,
    MountKind,
    NetworkAttachment,
    NodeCondition,
    PlacementConstraint,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceRevision,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from dray.scheduler.planning.reconcile import (
    ActionReason,
    CreateTask,
    MoveTask,
)
from dray.scheduler.store.core.records import RolloutVerdict
from dray.views import RolloutState
from tests.contract.reconcile.builders import with_mount
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record, a_service


def updated(world: World) -> list[int]:
    """Return the slots whose live task is of revision 2."""
    return sorted(
        task.slot.slot for task in world.all_tasks() if task.service_revision == 2 and not task.stop
    )


def a_rollout(replicas: int, update: UpdatePolicy) -> World:
    """Return a settled service that was just changed to revision 2."""
    spec = a_service(replicas=replicas, update=update, image="web:1")
    world = World.of(a_record(spec))
    world.settle()
    world.revisions[a_key(), a_record().revision] = a_record(spec)
    changed = a_service(replicas=replicas, update=update, image="web:2")
    world.services[a_key()] = a_record(changed, revision=2)
    return world


@pytest.mark.parametrize("order", UpdateOrder)
def test_a_rollout_replaces_one_task_at_a_time(order: UpdateOrder) -> None:
    """At no moment do fewer than all but one slots serve, and the rollout's end is stored."""
    world = a_rollout(4, UpdatePolicy(order=order, monitor_s=0.0))
    seen = []
    for _ in range(40):
        world.carry_out(world.plan())
        serving = {
            task.slot.slot
            for task in world.all_tasks()
            if not task.stop
            and task.task_id in world.attempts
            and world.attempts[task.task_id].state is AttemptState.RUNNING
        }
        assert len(serving) >= (3 if order is UpdateOrder.STOP_FIRST else 4)
        seen.append(len(updated(world)))
        world.report()
    assert sorted(set(seen)) == [0, 1, 2, 3, 4] or sorted(set(seen)) == [1, 2, 3, 4]
    (rollout,) = [v for v in world.stored.values() if isinstance(v, RolloutVerdict)]
    assert rollout.state is RolloutState.COMPLETED


def test_a_revision_that_only_changes_replicas_replaces_no_task() -> None:
    """A revision that runs the same replaces nothing."""
    world = World.of(a_record(a_service(replicas=2)))
    world.settle()
    world.revisions[a_key(), a_record().revision] = a_record(a_service(replicas=2))
    world.services[a_key()] = a_record(a_service(replicas=3), revision=2)
    (create,) = world.plan().actions
    assert isinstance(create, CreateTask)
    assert create.slot.slot == 3


def test_batches_wait_for_their_delay() -> None:
    """After a batch is well the next one waits, and the plan says until when."""
    world = a_rollout(4, UpdatePolicy(parallelism=2, delay_s=30.0))
    for _ in range(4):
        world.carry_out(world.plan())
        world.report()
    assert updated(world) == [1, 2]
    plan = world.plan()
    world.carry_out(plan)
    plan = world.plan()
    assert plan.actions == ()
    assert plan.wake_at_unix_s == world.now_unix_s + 30.0
    world.now_unix_s += 30.0
    assert {action.slot.slot for action in world.plan().actions} == {3, 4}


def fail_new(world: World, rounds: int = 30) -> None:
    """Let every task of revision 2 and later fail, all others run, for some rounds."""
    for _ in range(rounds):
        world.carry_out(world.plan())
        world.report()
        world.now_unix_s += 1.0
        for task in world.all_tasks():
            if task.service_revision >= 2 and not task.stop:
                report = AttemptReport(
                    task.task_id, 1, AttemptState.FAILED, next_attempt_unix_s=1.0
                )
                world.attempts[task.task_id] = report


@pytest.mark.parametrize(
    ("restarts", "expected"), [(0, RolloutState.RUNNING), (1, RolloutState.PAUSED)]
)
def test_waking_from_scale_to_zero_is_not_a_rollout_failure(
    restarts: int, expected: RolloutState
) -> None:
    """Its second attempt says nothing against it, unless the first one failed."""
    dray = ServiceExtensions(autoscale=Autoscale(0, 3, connections_target=50))
    update = UpdatePolicy(monitor_s=900.0)
    world = World.of(a_record(a_service(update=update, image="web:1", dray=dray)))
    world.settle()
    world.revisions[a_key(), a_record().revision] = world.services[a_key()]
    world.services[a_key()] = a_record(
        a_service(update=update, image="web:2", dray=dray), revision=2
    )
    for _ in range(6):
        world.carry_out(world.plan())
        world.report()
    (new,) = [task for task in world.all_tasks() if task.service_revision == 2]
    world.attempts[new.task_id] = replace(world.attempts[new.task_id], attempt=2, restarts=restarts)
    world.carry_out(world.plan())
    (rollout,) = [v for v in world.stored.values() if isinstance(v, RolloutVerdict)]
    assert rollout.state is expected


def test_a_failed_rollout_pauses() -> None:
    """PAUSE leaves the other slots as they are, says why, and keeps to it."""
    world = a_rollout(3, UpdatePolicy())
    fail_new(world)
    assert updated(world) == [1]
    (rollout,) = [v for v in world.stored.values() if isinstance(v, RolloutVerdict)]
    assert rollout.state is RolloutState.PAUSED
    assert rollout.message == "revision 2 failed at web.1"
    assert "its update has stopped" in world.plan().notes[0].message


def test_a_failed_rollout_rolls_back() -> None:
    """ROLLBACK brings every slot to the revision before, and stays there."""
    world = a_rollout(3, UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    fail_new(world)
    assert {task.service_revision for task in world.all_tasks()} == {1}
    assert world.live() == dict.fromkeys(world.wanted(), 1)
    (rollout,) = [v for v in world.stored.values() if isinstance(v, RolloutVerdict)]
    assert rollout.state is RolloutState.ROLLED_BACK
    assert world.settle() == []
    assert {task.service_revision for task in world.all_tasks()} == {1}


@pytest.mark.parametrize("order", UpdateOrder)
def test_a_rollback_ends_only_when_the_failed_tasks_are_gone(order: UpdateOrder) -> None:
    """`dray up` returns at that moment, and `dray ps` would still list them."""
    world = a_rollout(1, UpdatePolicy(order=order, failure_action=FailureAction.ROLLBACK))
    for _ in range(30):
        fail_new(world, rounds=1)
        if (state := world.snapshot().rollouts[a_key()].state) is RolloutState.ROLLED_BACK:
            break
    assert state is RolloutState.ROLLED_BACK
    assert [task.service_revision for task in world.all_tasks()] == [1]


def scale(world: World, replicas: int) -> None:
    """Let the service have other replicas, and nothing else changed."""
    newest = world.services[a_key()]
    mode = replace(newest.spec.mode, replicas=replicas)
    world.revisions[a_key(), newest.revision] = newest
    revision = ServiceRevision(newest.revision + 1)
    world.services[a_key()] = replace(
        newest, spec=replace(newest.spec, mode=mode), revision=revision
    )


def test_scaling_does_not_resume_a_failed_rollout() -> None:
    """The replicas that are well stay; after a rollback new ones are like them."""
    paused = a_rollout(3, UpdatePolicy())
    back = a_rollout(3, UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    for world in (paused, back):
        fail_new(world)
        for replicas in (4, 3, 5):
            scale(world, replicas)
            fail_new(world)
    old = [task.slot.slot for task in paused.all_tasks() if task.service_revision == 1]
    assert sorted(old) == [2, 3]
    assert [task.service_revision for task in back.all_tasks()] == [1] * 5


def test_scaling_a_paused_update_whose_tasks_recovered_clears_the_rollout() -> None:
    """The new tasks run well after all, so the service is as it was asked for."""
    world = a_rollout(1, UpdatePolicy())
    fail_new(world)
    scale(world, 3)
    world.attempts.clear()
    world.report()
    world.settle()
    assert world.live() == dict.fromkeys(world.wanted(), 1)
    assert not world.stored


def test_a_failure_after_an_update_policy_change_still_rolls_back() -> None:
    """The same work goes on to be watched, and is being rolled back when it fails."""
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK, monitor_s=60.0)
    world = a_rollout(1, policy)
    for _ in range(4):
        world.carry_out(world.plan())
        world.report()
    assert updated(world) == [1]
    newest = world.services[a_key()]
    world.revisions[a_key(), newest.revision] = newest
    spec = replace(newest.spec, update=replace(policy, delay_s=1.0))
    world.services[a_key()] = replace(newest, spec=spec, revision=ServiceRevision(3))
    fail_new(world)
    assert [task.service_revision for task in world.all_tasks()] == [1]


def with_data(spec: ServiceSpec) -> ServiceSpec:
    """Return a service that mounts a volume."""
    mounts = with_mount(MountKind.VOLUME, "data").task.container.mounts
    container = replace(spec.task.container, mounts=mounts)
    return replace(spec, task=replace(spec.task, container=container))


def test_a_rollback_returns_to_the_node_with_the_volume() -> None:
    """The revision that failed has no volume; the one before runs where its volume is."""
    world = a_rollout(1, UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    newest = world.services[a_key()]
    old = replace(newest, spec=with_data(a_service(image="web:1")), revision=ServiceRevision(1))
    world = World.of(old)
    world.drained = {1}
    world.settle()
    world.drained = set()
    (home,) = (number for number, tasks in world.tasks.items() if tasks)
    world.revisions[a_key(), old.revision] = old
    world.services[a_key()] = newest
    fail_new(world, 40)
    assert [task.service_revision for task in world.tasks[home]] == [1]


def test_a_failed_update_that_adds_a_volume_leaves_the_remaining_old_tasks() -> None:
    """The volume is on one node; the tasks that wait have none, and stay."""
    world = a_rollout(3, UpdatePolicy())
    newest = world.services[a_key()]
    world.services[a_key()] = replace(newest, spec=with_data(newest.spec))
    fail_new(world, 40)
    old = [task.slot.slot for task in world.all_tasks() if task.service_revision == 1]
    assert sorted(old) == [2, 3]


def test_failures_of_scaled_away_replicas_do_not_pause_a_rollout() -> None:
    """Two of ten may fail; scaled to four, it is still none of them."""
    world = a_rollout(10, UpdatePolicy(failure_ratio_max=0.3, parallelism=3))
    for _ in range(40):
        world.carry_out(world.plan())
        world.report()
        world.now_unix_s += 1.0
        for task in world.all_tasks():
            if task.service_revision == 2 and task.slot.slot in (5, 6) and not task.stop:
                report = AttemptReport(task.task_id, 2, AttemptState.STARTING)
                world.attempts[task.task_id] = report
        if len(updated(world)) == 9:
            scale(world, 4)
    states = [v.state for v in world.stored.values() if isinstance(v, RolloutVerdict)]
    assert RolloutState.PAUSED not in states


def test_rolled_back_tasks_ignore_the_failed_revisions_constraints() -> None:
    """The constraints of the revision that failed are not those of the one that runs."""
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    world = a_rollout(2, policy)
    newest = world.services[a_key()]
    only = PlacementConstraint("node.labels.disk", ConstraintOp.EQUAL, "ssd")
    placement = replace(newest.spec.placement, constraints=(only,))
    world.services[a_key()] = replace(newest, spec=replace(newest.spec, placement=placement))
    world.labels[3] = {"disk": "ssd"}
    fail_new(world, 40)
    assert world.plan().actions == ()
    assert {task.service_revision for task in world.all_tasks()} == {1}


def test_a_service_that_becomes_a_job_ignores_an_earlier_rollback() -> None:
    """Another kind is more than other numbers: a rollback of before is no matter."""
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    world = a_rollout(1, policy)
    fail_new(world)
    newest = world.services[a_key()]
    world.revisions[a_key(), newest.revision] = newest
    spec = replace(newest.spec, mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    world.services[a_key()] = replace(newest, spec=spec, revision=ServiceRevision(3))
    world.settle()
    assert [task.service_revision for task in world.all_tasks()] == [3]
    assert not any(isinstance(each, RolloutVerdict) for each in world.stored.values())


def test_a_failed_rollback_pauses_and_keeps_the_tasks_it_has_restored() -> None:
    """It stops at once; no slot gets the broken revision again."""
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK, failure_ratio_max=0.4)
    world = a_rollout(4, replace(policy, parallelism=2))
    states, restored = [], 0
    for _ in range(60):
        fail_new(world, 1)
        (rollout,) = [v for v in world.stored.values() if isinstance(v, RolloutVerdict)]
        states.append(rollout.state)
        for task in world.all_tasks():
            is_back = RolloutState.ROLLING_BACK in states and task.slot.slot == 1
            if is_back and task.service_revision == 1 and not task.stop:
                report = AttemptReport(task.task_id, 2, AttemptState.RUNNING)
                world.attempts[task.task_id] = report
        live = [task for task in world.all_tasks() if not task.stop]
        if rollout.state is RolloutState.PAUSED:
            count = sum(task.service_revision == 1 for task in live)
            assert count >= restored
            restored = count
    assert states[-1] is RolloutState.PAUSED
    assert restored


def test_a_rollback_pauses_if_another_service_has_its_old_static_address() -> None:
    """What the revision before had may be another's by now: it is not put back, and says why."""
    world = a_rollout(1, UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    old = world.revisions[a_key(), a_record().revision]
    networks = (NetworkAttachment("n", ipv4_address="10.5.0.9"),)
    task = replace(old.spec.task, networks=networks)
    world.revisions[a_key(), old.revision] = replace(old, spec=replace(old.spec, task=task))
    world.vips["10.5.0.9"] = a_key("db")
    fail_new(world)
    assert updated(world) == [1]
    (rollout,) = [v for v in world.stored.values() if isinstance(v, RolloutVerdict)]
    assert rollout.state is RolloutState.PAUSED
    assert rollout.message.endswith("revision 1 needs the address 10.5.0.9, which shop/db has now")


def test_a_rollout_continues_past_tolerated_failures() -> None:
    """CONTINUE, and a ratio that is not exceeded, replace every slot."""
    for policy in (
        UpdatePolicy(failure_action=FailureAction.CONTINUE),
        UpdatePolicy(failure_ratio_max=1.0),
    ):
        world = a_rollout(3, policy)
        fail_new(world)
        assert updated(world) == [1, 2, 3]


def test_a_start_first_rollout_that_continues_past_failures_stops_writing_verdicts() -> None:
    """Old tasks stand by for new ones that fail, and nothing is written any more."""
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST, failure_action=FailureAction.CONTINUE)
    world = a_rollout(2, policy)
    fail_new(world, 60)
    plan = world.plan()
    assert plan.verdicts == ()
    assert {task.service_revision for task in world.all_tasks()} == {1, 2}


def test_a_task_moved_off_a_down_node_before_its_batch_keeps_the_old_revision() -> None:
    """What moves before its turn keeps its revision."""
    world = a_rollout(3, UpdatePolicy())
    world.carry_out(world.plan())
    lost = next(
        number
        for number, tasks in world.tasks.items()
        if any(task.slot.slot == 3 for task in tasks)
    )
    world.conditions[lost] = NodeCondition.DOWN
    moves = [
        action
        for action in world.plan().actions
        if isinstance(action, MoveTask) and action.slot.slot == 3
    ]
    assert [(move.service_revision, move.reason) for move in moves] == [(1, ActionReason.NODE_DOWN)]


@pytest.mark.parametrize("how", ["drained", "down"])
@pytest.mark.parametrize(
    ("order", "revision"),
    [(UpdateOrder.START_FIRST, 1), (UpdateOrder.START_FIRST, 2), (UpdateOrder.STOP_FIRST, 2)],
)
def test_a_paused_update_replaces_tasks_with_the_revision_that_serves(
    order: UpdateOrder, revision: int, how: str
) -> None:
    """The node of the failed slot's old or new task is drained or lost; the update stays paused."""
    world = a_rollout(2, UpdatePolicy(order=order))
    fail_new(world)
    node = next(
        number
        for number, tasks in world.tasks.items()
        if any((task.slot.slot, task.service_revision) == (1, revision) for task in tasks)
    )
    if how == "drained":
        world.drained.add(node)
    else:
        world.conditions[node] = NodeCondition.DOWN
    fail_new(world)
    assert not world.tasks[node]
    tasks = sorted((task.slot.slot, task.service_revision) for task in world.all_tasks())
    assert tasks == [(1, 1), (2, 1)]
    (rollout,) = [v for v in world.stored.values() if isinstance(v, RolloutVerdict)]
    assert rollout.state is RolloutState.PAUSED
