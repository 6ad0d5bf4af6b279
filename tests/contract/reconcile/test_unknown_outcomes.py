"""What must not run twice is not repeated while its outcome is unknown."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, JobRun, NodeCondition
from dray.scheduler.planning.jobs.runs import build_run_service
from dray.scheduler.store.core.records import JobVerdict, RunVerdict
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record
from tests.unit.dray.compose.loading import load_project

JOB = "deploy: {mode: replicated-job}"
ONCE = pytest.mark.parametrize("keys", [JOB, f"{JOB}, restart: on-failure", 'restart: "no"'])


def record_of(keys):
    """Return the service web with these keys."""
    return a_record(load_project(f"services: {{web: {{image: web, {keys}}}}}").services[0])


def started(*records):
    """Return a world of two nodes, its first task, and the number of that task's node."""
    world = World.of(*records, nodes=2)
    world.promotions["shop"] = ()
    go_on(world)
    home = next(number for number, tasks in world.tasks.items() if tasks)
    return world, world.tasks[home][0], home


def go_on(world):
    """Let much more time pass than any failover takes."""
    for _ in range(8):
        world.carry_out(world.plan())
        world.report()
        world.now_unix_s += 100.0


def list_results(world, kind=JobVerdict):
    """Return the stored results."""
    return [verdict for verdict in world.stored.values() if isinstance(verdict, kind)]


def complete(world, task):
    """Report that a task has exited with 0, and plan what follows."""
    world.attempts[task.task_id] = AttemptReport(task.task_id, 1, AttemptState.COMPLETED)
    for _ in range(4):
        world.carry_out(world.plan())


@ONCE
@pytest.mark.parametrize("has_new_leader", [False, True])
def test_it_waits_for_a_node_that_is_down_and_takes_its_result(keys, has_new_leader):
    """The node may only be cut off."""
    world, task, home = started(record_of(keys))
    world.conditions[home] = NodeCondition.DOWN
    if has_new_leader:
        world.attempts.clear()
    go_on(world)
    assert world.all_tasks() == [task]
    (note,) = world.plan().notes
    assert "`dray restart shop/web` runs it again" in note.message
    world.conditions[home] = NodeCondition.READY
    complete(world, task)
    assert [result.exit_code for result in list_results(world)] == [0]


def test_a_service_without_a_policy_fails_over():
    """That is what a cluster is for."""
    world, _, home = started(record_of(""))
    world.conditions[home] = NodeCondition.DOWN
    go_on(world)
    assert len(world.tasks[3 - home]) == 1


@ONCE
@pytest.mark.parametrize("fate", ["down", "drained", "removed"])
def test_a_restart_repeats_it(keys, fate):
    """It is the command that the user is told."""
    world, task, home = started(record_of(keys))
    if fate == "down":
        world.conditions[home] = NodeCondition.DOWN
    else:
        getattr(world, fate).add(home)
    go_on(world)
    assert world.tasks[3 - home] == []
    record = world.revisions[a_key(), task.service_revision] = world.services[a_key()]
    forced = replace(record.spec, task=replace(record.spec.task, force=1))
    world.services[a_key()] = a_record(forced, revision=2)
    go_on(world)
    assert [task.service_revision for task in world.tasks[3 - home]] == [2]


@ONCE
def test_a_drain_lets_it_run_to_its_end(keys):
    """Then it leaves, without a successor."""
    world, task, home = started(record_of(keys))
    world.drained.add(home)
    go_on(world)
    assert world.all_tasks() == [task]
    assert "it must end first" in world.plan().notes[0].message
    complete(world, task)
    assert world.all_tasks() == []


@ONCE
def test_it_has_failed_once_its_node_is_removed(keys):
    """No report can come any more."""
    world, _, home = started(record_of(keys))
    world.removed.add(home)
    go_on(world)
    (result,) = list_results(world)
    assert (result.exit_code, world.all_tasks()) == (125, [])
    assert "outcome is unknown; `dray restart shop/web`" in result.reason


def test_a_global_job_keeps_its_task_on_a_node_that_is_down():
    """A new one would start when the node returns."""
    world, task, home = started(record_of("deploy: {mode: global-job}"))
    for condition in (NodeCondition.DOWN, NodeCondition.READY):
        world.conditions[home] = condition
        go_on(world)
        assert world.tasks[home] == [task]


def test_a_run_fails_with_its_node():
    """If it waited, the job's next ticks would be skipped."""
    job = record_of("x-dray: {schedule: never}")
    world, _, home = started(job, build_run_service(job, JobRun("web", 1), 1_000.0))
    world.conditions[home] = NodeCondition.DOWN
    go_on(world)
    (result,) = list_results(world, RunVerdict)
    assert (result.exit_code, world.all_tasks()) == (125, [])
    assert "`dray run shop/web` runs it again" in result.reason
