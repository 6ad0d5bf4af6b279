"""A job that runs longer than `x-dray.timeout` is stopped, and has failed."""

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, NodeCondition
from dray.scheduler.planning.jobs.runs import apply_run_options
from dray.views import RunOptions
from tests.contract.reconcile.jobs import a_job, end_all, ended, go_on, world_of


def _start_job(schedule):
    """Return a world in which the job's container started at 1,020 s, with a timeout of 30 s."""
    world = world_of(a_job(schedule=schedule, timeout_s=30.0), nodes=1)
    world.now_unix_s, world.has_complete_reports = 1_020.0, True
    go_on(world)
    world.report()
    [task] = world.all_tasks()
    running = AttemptReport(task.task_id, 1, AttemptState.RUNNING, started_unix_s=1_020.0)
    world.attempts[task.task_id] = running
    return world


@pytest.mark.parametrize("schedule", ["* * * * *", ""], ids=["scheduled", "migration"])
def test_a_job_is_stopped_at_its_timeout_and_fails_although_it_exits_with_0(schedule):
    """It is not retried."""
    world = _start_job(schedule)
    world.now_unix_s = 1_049.0
    go_on(world)
    assert [task.stop for task in world.all_tasks()] == [False]
    assert world.plan().wake_at_unix_s == 1_050.0
    world.now_unix_s = 1_050.0
    go_on(world)
    assert [task.stop for task in world.all_tasks()] == [True]
    end_all(world, exit_code=0)
    [result] = ended(world) if schedule else world.snapshot().job_verdicts.values()
    assert (result.exit_code, result.reason) == (143, "it ran longer than its timeout of 30s")
    assert world.all_tasks() == []


def test_a_job_that_succeeds_while_its_node_is_unreachable_has_not_timed_out():
    """An old report says nothing about the present."""
    world = _start_job("")
    world.conditions = dict.fromkeys(world.conditions, NodeCondition.UNKNOWN)
    world.now_unix_s = 1_100.0
    go_on(world)
    assert not world.snapshot().job_verdicts
    world.conditions = dict.fromkeys(world.conditions, NodeCondition.READY)
    end_all(world)
    assert [result.exit_code for result in world.snapshot().job_verdicts.values()] == [0]


def test_only_a_run_of_the_jobs_own_command_has_its_timeout():
    """Also while the schedule is suspended."""
    spec = a_job(timeout_s=30.0).spec
    for job in (spec, replace(spec, mode=replace(spec.mode, replicas=0))):
        assert apply_run_options(job, RunOptions()).dray.timeout_s == 30.0
        assert apply_run_options(job, RunOptions(("sh",))).dray.timeout_s == 0.0
