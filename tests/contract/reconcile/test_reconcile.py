"""Every implementation of `reconcile` keeps its stated guarantees. Cases chosen by hand."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    Epoch,
    NodeCondition,
    UpdateOrder,
    UpdatePolicy,
)
from dray.scheduler.planning.reconcile import (
    ActionReason,
    CreateTask,
    ForgetTask,
    MoveTask,
    NodeObservation,
    ObservedState,
    Plan,
    StopTask,
    reconcile,
)
from tests.contract.reconcile.world import Moves, World
from tests.support.builders import (
    CountingIds,
    a_key,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    node_id,
    reserving,
    task_id,
)

START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST)
NOTHING_KNOWN = ObservedState()


def kinds(plan: Plan) -> list[tuple[str, int]]:
    """Return the kinds of a plan's actions with their slots' numbers."""
    return [(type(action).__name__, action.slot.slot) for action in plan.actions]


def test_an_empty_cluster_gives_an_empty_plan() -> None:
    """An empty cluster gives an empty plan that carries the snapshot's revision."""
    ids = CountingIds()
    plan = reconcile(a_snapshot(revision=7), NOTHING_KNOWN, 0.0, ids)
    assert plan == Plan(a_snapshot(revision=7).revision)
    assert ids.given == []


def test_each_replica_gets_a_task_and_the_next_plan_is_empty() -> None:
    """Every replica gets a task with an id from the factory, and the next plan is empty."""
    world = World.of(a_record(a_service(replicas=3)))
    plan = world.plan()
    assert kinds(plan) == [("CreateTask", 1), ("CreateTask", 2), ("CreateTask", 3)]
    assert all(action.reason is ActionReason.NEW_SLOT for action in plan.actions)
    world.carry_out(plan)
    assert world.plan().actions == ()
    world.report()
    assert world.plan().actions == ()


def test_the_same_arguments_give_the_same_plan() -> None:
    """A plan depends on its arguments alone, not on the order in which things are listed."""
    records = [a_record(a_service(name, replicas=2)) for name in ("web", "db", "job")]
    tasks = {1: [a_task(1), a_task(2, a_slot(2))], 2: [a_task(3)], 3: [a_task(4, a_slot(9))]}
    backwards = {number: list(reversed(tasks[number])) for number in reversed(list(tasks))}
    first = reconcile(a_snapshot(records, tasks), NOTHING_KNOWN, 0.0, CountingIds())
    again = reconcile(a_snapshot(records[::-1], backwards), NOTHING_KNOWN, 0.0, CountingIds())
    assert first == again
    assert len(first.actions) == 5  # of two unknown tasks of one slot neither ends


@pytest.mark.parametrize(
    "condition", [each for each in NodeCondition if each is not NodeCondition.DOWN]
)
def test_a_node_that_is_not_down_or_isolated_keeps_its_tasks(condition: NodeCondition) -> None:
    """A node of which nothing is concluded keeps its tasks, even those that should end."""
    held = {1: [a_task(1), a_task(2, a_slot(2), stop=True)], 2: [a_task(3, a_slot(3))]}
    snapshot = a_snapshot([a_record(a_service(replicas=3))], held)
    observed = ObservedState({node_id(1): NodeObservation(condition, 0.0)})
    assert reconcile(snapshot, NOTHING_KNOWN, 0.0, CountingIds()).actions == ()
    if condition is not NodeCondition.ISOLATED:  # of which later versions move tasks
        assert reconcile(snapshot, observed, 0.0, CountingIds()).actions == ()


def test_scaling_down_ends_the_highest_slots() -> None:
    """Surplus slots are told to stop, and are forgotten once their end was reported."""
    world = World.of(a_record(a_service(replicas=3)))
    world.settle()
    world.services[a_key()] = a_record(a_service(replicas=1))
    plan = world.plan()
    assert kinds(plan) == [("StopTask", 2), ("StopTask", 3)]
    assert {action.reason for action in plan.actions} == {ActionReason.SCALED_DOWN}
    world.carry_out(plan)
    assert world.plan().actions == ()
    world.report()
    plan = world.plan()
    assert kinds(plan) == [("ForgetTask", 2), ("ForgetTask", 3)]
    world.carry_out(plan)
    assert world.plan().actions == ()


def test_all_tasks_of_a_removed_service_are_removed_even_on_a_down_node() -> None:
    """Without a service none of its tasks stays, on any node, whatever is known of them."""
    world = World.of(a_record(a_service(replicas=5)), a_record(a_service("db", replicas=2)))
    world.settle()
    del world.services[a_key()]
    world.conditions[1] = NodeCondition.DOWN
    assert {action.reason for action in world.plan().actions if action.slot.service == "web"} == {
        ActionReason.SERVICE_REMOVED
    }
    world.settle()
    assert {task.slot.service for task in world.all_tasks()} == {"db"}


def test_scaling_to_zero_stops_tasks_and_keeps_the_service() -> None:
    """A service scaled to zero keeps its record and ends its tasks."""
    world = World.of(a_record(a_service(replicas=2)))
    world.settle()
    world.services[a_key()] = a_record(a_service(replicas=0))
    world.settle()
    assert world.all_tasks() == []


def test_tasks_of_a_dead_node_are_replaced_in_one_plan() -> None:
    """What ran on a node that is down is planned elsewhere at once, nothing awaited."""
    world = World.of(a_record(a_service(replicas=2)))
    world.settle()
    lost = next(number for number, tasks in world.tasks.items() if tasks)
    world.conditions[lost] = NodeCondition.DOWN
    plan = world.plan()
    assert [type(action) for action in plan.actions] == [MoveTask] * len(world.tasks[lost])
    assert {action.reason for action in plan.actions} == {ActionReason.NODE_DOWN}
    assert world.carry_out(plan) == []
    assert world.plan().actions == ()
    world.report()
    world.carry_out(world.plan())
    assert world.tasks[lost] == []
    assert world.live() == dict.fromkeys(world.wanted(), 1)


def test_a_stopping_task_on_a_dead_node_is_forgotten() -> None:
    """A task that was told to stop on a node that went down is forgotten, its slot goes on."""
    world = World.of(a_record())
    world.tasks[1] = [a_task(1, stop=True)]
    world.conditions[1] = NodeCondition.DOWN
    assert kinds(world.plan()) == [("ForgetTask", 1), ("CreateTask", 1)]
    world.settle()
    assert world.live() == {a_slot(): 1}


def test_stop_first_creates_the_new_task_only_after_the_old_one_has_exited() -> None:
    """A slot has nothing new while its last task may still run."""
    world = World.of(a_record(revision=2))
    world.tasks[1] = [a_task(1)]
    plan = world.plan()
    (move,) = plan.actions
    assert isinstance(move, MoveTask)
    assert (move.reason, move.order) == (ActionReason.NEW_REVISION, UpdateOrder.STOP_FIRST)
    world.carry_out(plan)
    assert world.plan().actions == ()
    world.report()
    plan = world.plan()
    assert kinds(plan) == [("ForgetTask", 1), ("CreateTask", 1)]
    assert isinstance(plan.actions[1], CreateTask)
    assert plan.actions[1].reason is ActionReason.NEW_REVISION
    world.settle()
    assert [task.service_revision for task in world.all_tasks()] == [2]


def test_start_first_stops_the_old_task_only_after_the_new_one_runs() -> None:
    """The old task ends only when the new one was reported to run and to be healthy."""
    world = World.of(a_record(a_service(update=START_FIRST), revision=2))
    world.tasks[1] = [a_task(9000)]  # its id is above every new one: ids do not order revisions
    world.carry_out(world.plan())
    assert world.live() == {a_slot(): 2}
    assert world.plan().actions == ()
    new = next(task for task in world.all_tasks() if task.service_revision == 2)
    world.attempts[new.task_id] = AttemptReport(new.task_id, 1, AttemptState.STARTING)
    assert world.plan().actions == ()
    world.attempts[new.task_id] = AttemptReport(new.task_id, 1, AttemptState.RUNNING)
    (stop,) = world.plan().actions
    assert isinstance(stop, StopTask)
    assert (stop.task_id, stop.reason) == (task_id(9000), ActionReason.NEW_REVISION)
    world.settle()
    assert world.all_tasks() == [new]


def test_a_database_is_updated_stop_first_despite_start_first() -> None:
    """Two servers would write to the same files."""
    world = World.of(a_record(a_service(image="postgres:17", update=START_FIRST), revision=2))
    world.tasks[1] = [a_task(1)]
    (move,) = world.plan().actions
    assert isinstance(move, MoveTask)
    assert move.order is UpdateOrder.STOP_FIRST


def test_repeated_start_first_updates_that_never_start_leave_two_tasks_per_slot() -> None:
    """Revision after revision that does not come up leaves two tasks of a slot at the most."""
    spec = a_service(update=START_FIRST)
    world = World.of(a_record(spec))
    world.settle()
    (served,) = world.all_tasks()
    for revision in range(2, 7):
        world.services[a_key()] = a_record(spec, revision=revision)
        for _ in range(3):
            world.carry_out(world.plan())
        assert world.live()[a_slot()] == 2
        assert served in world.all_tasks()


def test_of_two_tasks_of_a_slot_the_newer_one_stays() -> None:
    """A slot held twice is repaired by keeping the higher (epoch, task id)."""
    old_epoch = Epoch(1, 0)
    world = World.of(a_record())
    world.tasks[1] = [a_task(1), a_task(5, epoch=old_epoch)]
    world.tasks[2] = [a_task(3)]
    world.report()
    plan = world.plan()
    assert [type(action) for action in plan.actions] == [StopTask, StopTask]
    assert {action.reason for action in plan.actions} == {ActionReason.DUPLICATE}
    world.settle()
    assert [task.task_id for task in world.all_tasks()] == [task_id(3)]


def test_of_duplicate_tasks_the_current_revision_on_a_ready_node_stays() -> None:
    """A task on a node that is down, or of an older revision, does not displace a good one."""
    world = World.of(a_record(revision=2))
    world.tasks[1] = [a_task(9, revision=2)]
    world.tasks[2] = [a_task(1, revision=2), a_task(8)]
    world.conditions[1] = NodeCondition.DOWN
    world.settle()
    assert [task.task_id for task in world.all_tasks()] == [task_id(1)]


def test_start_first_keeps_the_old_task_when_the_new_ones_node_goes_down() -> None:
    """With START_FIRST the old task is not given up because the new one's node went down."""
    world = World.of(a_record(a_service(update=START_FIRST), revision=2))
    world.tasks[1] = [a_task(1)]
    world.tasks[2] = [a_task(2, revision=2)]
    world.report()
    world.conditions[2] = NodeCondition.DOWN
    world.carry_out(world.plan())
    assert world.tasks[2] == []
    assert task_id(1) in {task.task_id for task in world.all_tasks() if not task.stop}
    world.settle()
    assert [task.service_revision for task in world.all_tasks()] == [2]


def test_of_duplicate_tasks_the_failed_one_is_removed_even_if_newer() -> None:
    """Of two tasks of a slot the one that has ended goes, even if it is the newer one."""
    world = World.of(a_record())
    world.tasks[1] = [a_task(1)]
    world.tasks[2] = [a_task(2)]
    world.attempts[task_id(2)] = AttemptReport(task_id(2), 1, AttemptState.FAILED)
    world.carry_out(world.plan())
    assert [task.task_id for task in world.all_tasks()] == [task_id(1)]


def test_an_exited_outdated_task_is_replaced_not_moved() -> None:
    """Of an older revision nothing is left to stop: it is forgotten and the next task made."""
    world = World.of(a_record(revision=2))
    world.tasks[1] = [a_task(1)]
    world.attempts[task_id(1)] = AttemptReport(task_id(1), 1, AttemptState.FAILED)
    plan = world.plan()
    assert kinds(plan) == [("ForgetTask", 1), ("CreateTask", 1)]
    assert plan.actions[1].reason is ActionReason.NEW_REVISION
    world.carry_out(plan)
    assert world.plan().actions == ()


@pytest.mark.parametrize("moves", Moves)
@pytest.mark.parametrize("order", UpdateOrder)
def test_a_new_revision_replaces_every_task(moves: Moves, order: UpdateOrder) -> None:
    """However moves are carried out, every slot ends with one task of the new revision."""
    spec = a_service(replicas=4, update=UpdatePolicy(order=order))
    world = World.of(a_record(spec))
    world.moves = moves
    world.settle()
    world.services[a_key()] = a_record(spec, revision=2)
    world.settle()
    assert world.live() == dict.fromkeys(world.wanted(), 1)
    assert {task.service_revision for task in world.all_tasks()} == {2}


def test_a_stop_first_update_completes_on_a_cluster_without_free_capacity() -> None:
    """With STOP_FIRST a task's own room is enough for its successor."""
    spec = a_service(replicas=6, reservations=reserving(cpus=2))
    world = World.of(a_record(spec))
    assert world.settle() == []
    world.services[a_key()] = a_record(spec, revision=2)
    assert world.settle() == []
    assert {task.service_revision for task in world.all_tasks()} == {2}
    assert world.live() == dict.fromkeys(world.wanted(), 1)


def test_an_unplaced_slot_is_placed_once_a_node_is_added() -> None:
    """Unplaced slots stay in the plan until there is room."""
    spec = a_service(replicas=7, reservations=reserving(cpus=2))
    world = World.of(a_record(spec))
    assert world.settle() == [a_slot(7)]
    world.capacities = {**world.capacities, 4: replace(world.capacities[1], node_id=node_id(4))}
    world.tasks[4] = []
    world.conditions[4] = NodeCondition.READY
    assert world.settle() == []
    assert world.live() == dict.fromkeys(world.wanted(), 1)


def test_a_plan_lists_stops_before_starts_in_slot_order() -> None:
    """Room is freed before it is asked for, and a plan reads by slot."""
    records = [a_record(a_service(name, replicas=1)) for name in ("a", "m", "z")]
    tasks = {1: [a_task(1, a_slot(5, "z")), a_task(2, a_slot(5, "a")), a_task(3, a_slot(1, "q"))]}
    plan = reconcile(a_snapshot(records, tasks), NOTHING_KNOWN, 0.0, CountingIds())
    assert [(type(action), action.slot.service) for action in plan.actions] == [
        (StopTask, "a"),
        (StopTask, "q"),
        (StopTask, "z"),
        (CreateTask, "a"),
        (CreateTask, "m"),
        (CreateTask, "z"),
    ]


def test_a_task_whose_container_exited_is_neither_moved_nor_forgotten() -> None:
    """The leader neither moves nor forgets a task because its container failed."""
    world = World.of(a_record())
    world.tasks[1] = [a_task(1)]
    for state in (AttemptState.FAILED, AttemptState.COMPLETED):
        world.attempts[task_id(1)] = AttemptReport(task_id(1), 3, state)
        assert world.plan().actions == ()


def test_a_stopping_task_is_forgotten_only_after_its_final_exit_is_reported() -> None:
    """A task that was told to stop stays listed until it ended and its node will not restart it."""
    world = World.of()
    world.tasks[1] = [a_task(1, stop=True)]
    for state in AttemptState:
        report = AttemptReport(task_id(1), 1, state)
        world.attempts[task_id(1)] = report
        expected = [ForgetTask] if state >= AttemptState.COMPLETED else []
        assert [type(action) for action in world.plan().actions] == expected
        world.attempts[task_id(1)] = replace(report, next_attempt_unix_s=1.0)
        assert world.plan().actions == ()
