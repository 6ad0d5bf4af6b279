"""The nodes of a global service during an update, and after one that stopped."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    ConstraintOp,
    FailureAction,
    NodeCondition,
    Placement,
    PlacementConstraint,
    ServiceMode,
    ServiceModeKind,
    ServiceRevision,
    UpdatePolicy,
)
from dray.scheduler.planning.reconcile import ActionReason, StopTask
from dray.scheduler.store.core.keys import rollout_key
from dray.scheduler.store.core.records import RolloutVerdict
from dray.views import RolloutState
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record, a_service

GLOBAL = ServiceMode(ServiceModeKind.GLOBAL, 0)


def but(*names: str) -> Placement:
    """Return the placement on all nodes but these."""
    op = ConstraintOp.NOT_EQUAL
    return Placement(tuple(PlacementConstraint("node.hostname", op, name) for name in names))


def an_update(old: Placement | None = None, new: Placement | None = None) -> World:
    """Return a global service on three nodes that was just changed to revision 2."""
    spec = a_service(mode=GLOBAL, placement=old)
    world = World.of(a_record(spec), nodes=3)
    world.settle()
    world.revisions[a_key(), a_record().revision] = a_record(spec)
    changed = a_service(mode=GLOBAL, image="web:2", placement=new)
    world.services[a_key()] = a_record(changed, revision=2)
    return world


def go_on(world: World, *, is_broken: bool, rounds: int = 30, broken: int = 2) -> None:
    """Carry out plans for some time; tasks of one revision run, or fail again and again."""
    for _ in range(rounds):
        world.carry_out(world.plan())
        world.report()
        world.now_unix_s += 1.0
        for task in world.all_tasks():
            if is_broken and task.service_revision == broken and not task.stop:
                state = AttemptState.FAILED
                report = AttemptReport(task.task_id, 1, state, next_attempt_unix_s=1.0)
                world.attempts[task.task_id] = report


def revisions(world: World) -> dict[int, list[int]]:
    """Return the revisions of the live tasks of each node."""
    return {
        number: [task.service_revision for task in tasks if not task.stop]
        for number, tasks in world.tasks.items()
    }


def test_after_a_failed_update_returning_nodes_get_the_previous_revision() -> None:
    """After a stop it has what the others have; so has one that was drained for a while."""
    world = an_update()
    go_on(world, is_broken=True)
    assert revisions(world) == {1: [2], 2: [1], 3: [1]}
    world.conditions[2] = NodeCondition.DOWN
    world.drained = {3}
    go_on(world, is_broken=True)
    assert revisions(world) == {1: [2], 2: [], 3: []}
    world.conditions[2] = NodeCondition.READY
    world.drained = set()
    go_on(world, is_broken=True)
    assert revisions(world) == {1: [2], 2: [1], 3: [1]}


def test_after_a_failed_update_the_old_revision_skips_nodes_that_it_excludes() -> None:
    """The revision that has failed was for more nodes; these are left without a task."""
    world = an_update(old=but("n3"))
    go_on(world, is_broken=True)
    world.drained = {2, 3}
    go_on(world, is_broken=True)
    world.drained = set()
    go_on(world, is_broken=True)
    assert revisions(world) == {1: [2], 2: [1], 3: []}


@pytest.mark.parametrize("left", [("n3",), ("n2", "n3"), ("n1", "n2", "n3")])
def test_newly_excluded_nodes_keep_their_tasks_if_the_update_fails(left: tuple[str, ...]) -> None:
    """Nodes that it does not go to keep what they have; so do all when it goes to none."""
    world = an_update(new=but(*left))
    go_on(world, is_broken=True)
    updated = [] if "n1" in left else [1]
    assert revisions(world) == {n: [2] if n in updated else [1] for n in (1, 2, 3)}
    notes = " ".join(note.message for note in world.plan().notes)
    assert "stop once revision 2 is healthy elsewhere" in notes


@pytest.mark.parametrize("old", [None, but("n1")], ids=["narrower", "elsewhere"])
def test_tasks_on_newly_excluded_nodes_stop_after_the_new_revision_runs(
    old: Placement | None,
) -> None:
    """Nothing ends on other nodes before its task has run on the one that it goes to."""
    world = an_update(old, but("n2", "n3"))
    for _ in range(30):
        has_run = revisions(world)[1] == [2]
        go_on(world, is_broken=False, rounds=1)
        assert has_run or revisions(world).items() >= {2: [1], 3: [1]}.items()
    assert revisions(world) == {1: [2], 2: [], 3: []}


def test_a_constraint_only_change_stops_excluded_tasks_at_once() -> None:
    """What runs is the same: there is nothing to prove."""
    world = an_update(new=but("n3"))
    newest = world.services[a_key()]
    world.services[a_key()] = replace(newest, spec=replace(newest.spec, task=a_service().task))
    (stop,) = world.plan().actions
    assert (type(stop), stop.reason) == (StopTask, ActionReason.NODE_UNSUITABLE)


def test_an_update_still_rolls_back_after_its_only_node_returns() -> None:
    """What comes up when it is back is watched, and taken back when it fails."""
    world = an_update(old=but("n2", "n3"), new=but("n2", "n3"))
    newest = world.services[a_key()]
    update = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    world.services[a_key()] = replace(newest, spec=replace(newest.spec, update=update))
    go_on(world, is_broken=False, rounds=1)
    world.conditions[1] = NodeCondition.DOWN
    go_on(world, is_broken=False)
    world.conditions[1] = NodeCondition.READY
    go_on(world, is_broken=True)
    assert revisions(world) == {1: [1], 2: [], 3: []}


@pytest.mark.parametrize("action", [FailureAction.PAUSE, FailureAction.ROLLBACK])
def test_a_failed_update_respects_a_constraint_that_was_added_in_place_before_it(
    action: FailureAction,
) -> None:
    """Tasks of before still name revision 1, but revision 2 has excluded a node since."""
    world = an_update(new=but("n3"))
    spec = replace(a_service(mode=GLOBAL), placement=but("n3"))
    world.services[a_key()] = a_record(spec, revision=2)  # the same work, on fewer nodes
    go_on(world, is_broken=False)
    assert revisions(world) == {1: [1], 2: [1], 3: []}
    world.revisions[a_key(), a_record(revision=2).revision] = a_record(spec, revision=2)
    changed = replace(spec, task=a_service(image="web:3").task)
    changed = replace(changed, update=UpdatePolicy(failure_action=action))
    world.services[a_key()] = a_record(changed, revision=3)
    for _ in range(30):
        go_on(world, is_broken=True, broken=3, rounds=1)
        assert revisions(world)[3] == []


def test_a_returning_node_gets_the_new_revision_of_a_paused_but_healthy_rollout() -> None:
    """All have the new revision, which runs well by now: nobody gets the one of before."""
    world = an_update()
    go_on(world, is_broken=False)
    key = a_key()
    paused = RolloutVerdict(key, RolloutState.PAUSED, ServiceRevision(1), ServiceRevision(2))
    world.stored[rollout_key(key)] = paused
    world.drained = {3}
    go_on(world, is_broken=False, rounds=5)
    world.drained = set()
    go_on(world, is_broken=False, rounds=90)
    assert revisions(world) == {1: [2], 2: [2], 3: [2]}
    assert not world.stored


def test_old_tasks_stay_while_the_new_revision_has_run_only_briefly_elsewhere() -> None:
    """It goes to other nodes only, and fails there after it has run."""
    world = an_update(but("n1"), but("n2", "n3"))
    for _ in range(3):
        go_on(world, is_broken=False, rounds=1)
        for task_id, report in world.attempts.items():  # all run since this very moment
            world.attempts[task_id] = replace(report, started_unix_s=world.now_unix_s)
    assert revisions(world) == {1: [2], 2: [1], 3: [1]}
    go_on(world, is_broken=True)
    assert revisions(world).items() >= {2: [1], 3: [1]}.items()


def test_a_rollback_stops_tasks_on_nodes_the_old_revision_excludes() -> None:
    """The revision of before was not on that node."""
    world = an_update(old=but("n3"))
    newest = world.services[a_key()]
    update = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    world.services[a_key()] = replace(newest, spec=replace(newest.spec, update=update))
    go_on(world, is_broken=True)
    assert revisions(world) == {1: [1], 2: [1], 3: []}


def test_returning_nodes_get_the_old_revision_while_the_new_one_crash_loops() -> None:
    """A node that returns while it runs for a moment has what ran before all the same."""
    world = an_update()
    go_on(world, is_broken=True)
    assert revisions(world) == {1: [2], 2: [1], 3: [1]}
    world.conditions |= {2: NodeCondition.DOWN, 3: NodeCondition.DOWN}
    go_on(world, is_broken=True)
    world.conditions |= {2: NodeCondition.READY, 3: NodeCondition.READY}
    for task_id, report in world.attempts.items():
        running = replace(report, state=AttemptState.RUNNING, started_unix_s=world.now_unix_s)
        world.attempts[task_id] = running
    go_on(world, is_broken=True)
    assert revisions(world) == {1: [2], 2: [1], 3: [1]}
