"""Canary updates: new tasks run beside the old ones, and the traffic follows step by step."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    Canary,
    NodeCondition,
    RequestCounts,
    ServiceRevision,
)
from dray.scheduler.planning.reconcile import ActionReason, MoveTask
from dray.views import RolloutState
from tests.contract.reconcile.canaries import (
    BLUE_GREEN,
    NEW,
    OLD,
    STEPS,
    an_update,
    promote,
    running,
    step,
    verdict,
)
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record, a_service


def go(world: World, rounds: int = 6, *, only: float = 0.0) -> None:
    """Plan, carry out and report some times; `only`: so many seconds apart."""
    for _ in range(rounds):
        world.carry_out(world.plan())
        world.report()
        world.now_unix_s += only


def succeed(world: World) -> None:
    """Let the new revision answer one more request."""
    before = world.requests.get(a_key(), {}).get(NEW, RequestCounts())
    world.requests[a_key()] = {NEW: before.plus(RequestCounts(1))}


def test_a_canary_update_advances_step_by_step() -> None:
    """All old tasks stay until the steps are over; then each slot has the new one alone."""
    world = an_update(STEPS)
    go(world)
    assert (step(world), running(world)) == ((1, 5), {1: [1, 2], 2: [1], 3: [1], 4: [1]})
    succeed(world)
    world.now_unix_s += 299.0
    go(world)
    assert step(world) == (1, 5)
    world.now_unix_s += 1.0
    go(world)
    assert (step(world), running(world)) == ((2, 25), {1: [1, 2], 2: [1], 3: [1], 4: [1]})
    succeed(world)
    world.now_unix_s += 300.0
    go(world)
    assert (step(world), running(world)) == ((3, 50), {1: [1, 2], 2: [1, 2], 3: [1], 4: [1]})
    succeed(world)
    world.now_unix_s += 300.0
    go(world, 30)
    assert running(world) == {slot: [2] for slot in range(1, 5)}
    assert verdict(world).state is RolloutState.COMPLETED


def test_the_traffic_share_rises_only_when_new_tasks_serve() -> None:
    """Until all new tasks of a step serve, the new revision has the share of the step before."""
    world = an_update(STEPS)
    world.carry_out(world.plan())
    assert step(world) == (1, 0)
    world.report()
    world.carry_out(world.plan())
    assert step(world) == (1, 5)


def test_a_higher_error_rate_rolls_the_canary_back() -> None:
    """More than the old revision has, by more than the limit: all of its tasks end at once."""
    world = an_update(STEPS)
    go(world)
    world.requests[a_key()] = {OLD: RequestCounts(1900, 19), NEW: RequestCounts(100, 2)}
    go(world)
    assert verdict(world).state is RolloutState.RUNNING
    world.requests[a_key()] = {OLD: RequestCounts(3800, 38), NEW: RequestCounts(200, 14)}
    world.carry_out(world.plan())
    assert verdict(world).state is RolloutState.ROLLING_BACK
    assert running(world) == {slot: [1] for slot in range(1, 5)}
    go(world)
    assert (verdict(world).state, step(world)) == (RolloutState.ROLLED_BACK, (1, 0))
    assert "7.0 % (14 of 200)" in verdict(world).message


def test_a_canary_without_the_comparison_keeps_its_share() -> None:
    """Even if every request fails."""
    world = an_update(STEPS)
    world.services[a_key()] = replace(world.services[a_key()], skips_comparison=True)
    go(world)
    world.requests[a_key()] = {OLD: RequestCounts(1900), NEW: RequestCounts(100, 100)}
    go(world)
    assert (verdict(world).state, step(world)) == (RolloutState.RUNNING, (1, 5))


def test_an_equal_error_rate_in_both_revisions_causes_no_rollback() -> None:
    """A broken database makes both fail alike."""
    world = an_update(STEPS)
    go(world)
    world.requests[a_key()] = {OLD: RequestCounts(1900, 950), NEW: RequestCounts(100, 52)}
    go(world)
    assert verdict(world).state is RolloutState.RUNNING


def test_errors_among_fewer_than_twenty_requests_cause_no_rollback() -> None:
    """One of three, or three of nineteen, may be chance."""
    world = an_update(STEPS)
    go(world)
    for counts in (RequestCounts(3, 1), RequestCounts(19, 3)):
        world.requests[a_key()] = {OLD: RequestCounts(100, 0), NEW: counts}
        go(world)
        assert verdict(world).state is RolloutState.RUNNING


def test_a_failed_task_rolls_the_canary_back() -> None:
    """Whatever the update policy says."""
    world = an_update(STEPS)
    go(world)
    (new,) = [task for task in world.all_tasks() if task.service_revision == NEW]
    failed = AttemptReport(new.task_id, 2, AttemptState.FAILED, restarts=1, reason="exit code 1")
    world.attempts[new.task_id] = failed
    world.carry_out(world.plan())
    go(world)
    assert verdict(world).state is RolloutState.ROLLED_BACK
    assert running(world) == {slot: [1] for slot in range(1, 5)}
    assert "web.1 failed: exit code 1" in verdict(world).message


def test_a_node_reboot_does_not_fail_the_canary() -> None:
    """A step may last for days."""
    world = an_update(STEPS)
    go(world)
    (new,) = [task for task in world.all_tasks() if task.service_revision == NEW]
    world.attempts[new.task_id] = AttemptReport(new.task_id, 2, AttemptState.RUNNING)
    world.carry_out(world.plan())
    assert verdict(world).state is RolloutState.RUNNING


def test_promoting_the_current_step_finishes_and_another_step_is_ignored() -> None:
    """Said of the step that it is at: of an earlier one, nothing happens."""
    world = an_update(STEPS)
    go(world)
    promote(world, 2)
    go(world)
    assert step(world) == (1, 5)
    promote(world, 1)
    go(world, 30)
    assert running(world) == {slot: [2] for slot in range(1, 5)}


def test_blue_green_waits_for_manual_promotion() -> None:
    """All new tasks run without traffic; then they get all of it, and the old ones stay a while."""
    world = an_update(BLUE_GREEN, 2)
    go(world, 20, only=600.0)
    assert (step(world), running(world)) == ((1, 0), {1: [1, 2], 2: [1, 2]})
    promote(world, 1)
    go(world)
    assert (step(world), running(world)) == ((2, 100), {1: [1, 2], 2: [1, 2]})
    succeed(world)
    world.now_unix_s += 300.0
    go(world, 20)
    assert running(world) == {1: [2], 2: [2]}
    assert verdict(world).state is RolloutState.COMPLETED


@pytest.mark.parametrize("canary", [STEPS, BLUE_GREEN])
def test_reverting_a_canary_stops_the_new_tasks_and_keeps_the_old_ones(canary: Canary) -> None:
    """The content of revision 1 as revision 3: its tasks run, nothing has to start. Then again."""
    world = an_update(canary, 2)
    go(world)
    ids = {task.task_id for task in world.all_tasks() if task.service_revision == OLD}
    for number in (3, 4):
        last = world.services[a_key()]
        world.revisions[a_key(), last.revision] = last
        back = replace(world.revisions[a_key(), OLD], revision=ServiceRevision(number))
        world.services[a_key()] = replace(back, reverted_from=1)
        go(world, 20)
        assert {task.task_id for task in world.all_tasks()} == ids
        assert verdict(world).state is RolloutState.COMPLETED


def next_revision(world: World, like: int, **marks: object) -> None:
    """Ask for the content of an earlier revision as the next one."""
    last = world.services[a_key()]
    world.revisions[a_key(), last.revision] = last
    found = world.revisions[a_key(), ServiceRevision(like)]
    number = ServiceRevision(last.revision + 1)
    world.services[a_key()] = replace(found, revision=number, **marks)  # type: ignore[arg-type]


def test_reapplying_the_old_file_aborts_the_canary() -> None:
    """Its tasks run already: none is made, and those of the update end."""
    world = an_update(STEPS)
    go(world)
    ids = {task.task_id for task in world.all_tasks() if task.service_revision == OLD}
    next_revision(world, OLD)
    go(world, 20)
    assert {task.task_id for task in world.all_tasks()} == ids
    assert verdict(world).state is RolloutState.COMPLETED


@pytest.mark.parametrize("has_proved_itself", [True, False])
def test_a_restart_is_a_canary_only_during_an_unfinished_update(*, has_proved_itself: bool) -> None:
    """It is a canary update only while the update before it was not over."""
    world = an_update(STEPS)
    go(world)
    if has_proved_itself:
        promote(world, 1)
        go(world, 30)
    newest = world.services[a_key()]
    spec = replace(newest.spec, task=replace(newest.spec.task, force=1))
    world.services[a_key()] = replace(newest, spec=spec)
    next_revision(world, NEW, is_restart=True)
    world.revisions[a_key(), NEW] = newest
    go(world)
    canary = verdict(world).canary
    assert (canary is None) is has_proved_itself
    assert verdict(world).from_revision == (NEW if has_proved_itself else OLD)


def test_a_newer_update_replaces_the_canary() -> None:
    """The tasks of the revision in between end; those before it stay."""
    world = an_update(STEPS)
    go(world)
    world.revisions[a_key(), NEW] = second = world.services[a_key()]
    third = a_service(replicas=4, image="web:3", dray=second.spec.dray)
    world.services[a_key()] = a_record(third, revision=3)
    go(world)
    assert (step(world), running(world)) == ((1, 5), {1: [1, 3], 2: [1], 3: [1], 4: [1]})
    assert verdict(world).from_revision == OLD


def test_losing_the_canary_tasks_node_replaces_it_without_a_rollback() -> None:
    """The new task starts elsewhere, and so does the old one."""
    world = an_update(STEPS)
    go(world)
    (number,) = [
        number
        for number, tasks in world.tasks.items()
        if any(task.service_revision == NEW for task in tasks)
    ]
    world.conditions[number] = NodeCondition.DOWN
    for _ in range(6):
        world.carry_out(world.plan())
        world.report()
    assert (step(world), running(world)) == ((1, 5), {1: [1, 2], 2: [1], 3: [1], 4: [1]})
    live = Counter(node for node, tasks in world.tasks.items() for task in tasks if not task.stop)
    assert not live[number]


def test_scaling_during_a_canary_adds_new_tasks_by_share() -> None:
    """A share of more slots needs more new tasks."""
    world = an_update(STEPS)
    go(world)
    succeed(world)
    world.now_unix_s += 300.0
    go(world)
    world.revisions[a_key(), NEW] = second = world.services[a_key()]
    world.services[a_key()] = a_record(second.spec.scaled(8), revision=3)
    go(world)
    assert step(world) == (2, 25)
    assert [slot for slot, each in running(world).items() if len(each) == 2] == [1, 2]


def test_scaling_during_blue_green_grows_both_revisions() -> None:
    """The old revision has all of the traffic still."""
    world = an_update(BLUE_GREEN, 2)
    go(world)
    world.revisions[a_key(), NEW] = second = world.services[a_key()]
    world.services[a_key()] = a_record(second.spec.scaled(3), revision=3)
    go(world, 10)
    assert running(world) == {1: [1, 2], 2: [1, 2], 3: [1, 3]}


def test_a_lost_old_task_comes_back_beside_the_new_one() -> None:
    """So many old ones as the traffic needs."""
    world = an_update(BLUE_GREEN, 2)
    go(world)
    for tasks in world.tasks.values():
        tasks[:] = [each for each in tasks if each.service_revision != OLD or each.slot.slot != 1]
    assert running(world) == {1: [2], 2: [1, 2]}
    go(world, 10)
    assert running(world) == {1: [1, 2], 2: [1, 2]}


def test_an_old_task_is_not_recreated_if_the_others_can_take_its_traffic() -> None:
    """As long as the others can take its traffic."""
    world = an_update(STEPS, 10)
    go(world)
    for tasks in world.tasks.values():
        tasks[:] = [each for each in tasks if each.service_revision != OLD or each.slot.slot != 1]
    go(world, 10)
    assert running(world) == {1: [2]} | {slot: [1] for slot in range(2, 11)}


def test_both_revisions_leave_a_drained_node() -> None:
    """Each moves start-first, as at any other time."""
    world = an_update(STEPS, 1, nodes=2)
    go(world)
    world.drained = {1}
    go(world, 12)
    assert running(world) == {1: [1, 2]}
    assert not [task for task in world.tasks[1] if not task.stop]


def test_a_canary_replaces_an_old_task_with_ten_replicas_but_adds_one_with_two() -> None:
    """Of ten, one may; of two, none may, whose last one would get all the traffic."""
    for replicas, reason in ((10, ActionReason.NEW_REVISION), (2, ActionReason.CANARY_STARTED)):
        (move,) = an_update(STEPS, replicas).plan().actions
        assert isinstance(move, MoveTask)
        assert move.reason is reason
