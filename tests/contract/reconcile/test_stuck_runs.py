"""A corrected scheduled job replaces a run that is stuck, and never one that works."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, NodeCondition, Overlap
from dray.names import RequestId
from dray.scheduler.store.core.keys import cron_key
from tests.contract.reconcile.jobs import a_job, ended, runs, world_of
from tests.support.builders import a_key, an_id

RETRY = {"restarts": 1, "next_attempt_unix_s": 9e9}
STUCK = {
    "missing image": {"state": AttemptState.REJECTED, "reason": "no such image", **RETRY},
    "hanging pull": {"state": AttemptState.PULLING},
    "crash loop": {"state": AttemptState.FAILED, "exit_code": 1, **RETRY},
}


def advance(world, now_unix_s, **report):
    """Plan at a time; the tasks of the first run report as given."""
    world.now_unix_s = now_unix_s
    for _ in range(8):
        for task in world.all_tasks():
            fields = {"state": AttemptState.STOPPED} if task.stop else report
            if fields and task.slot.service == "dump-run-1":
                world.attempts[task.task_id] = AttemptReport(task.task_id, 2, **fields)
        world.carry_out(world.plan())


def correct(world, overlap=Overlap.SKIP):
    """Apply another image."""
    job = a_job(overlap, image="dump:2")
    world.services[a_key("dump")] = replace(job, request_id=RequestId(an_id(2)))


@pytest.mark.parametrize("overlap", [Overlap.SKIP, Overlap.WAIT])
@pytest.mark.parametrize("cause", STUCK)
def test_the_next_tick_replaces_a_stuck_run_if_the_job_has_changed(cause, overlap):
    """Until that tick the old run keeps retrying, so no run is lost."""
    world = world_of(a_job(overlap))
    advance(world, 1_020.0, **STUCK[cause])
    correct(world, overlap)
    advance(world, 1_079.0, **STUCK[cause])
    assert runs(world) == ["dump-run-1"]
    advance(world, 1_080.0, **STUCK[cause])
    assert runs(world) == ["dump-run-2"]
    assert world.services[a_key("dump-run-2")].spec.task.container.image.reference == "dump:2"
    assert ended(world)[0].reason == "it made no progress, and the job has changed"


@pytest.mark.parametrize("is_placed", [False, True])
def test_a_changed_jobs_next_tick_replaces_a_run_that_has_no_node(is_placed):
    """It never found a node, or lost the only one."""
    world = world_of(a_job(), nodes=1)
    world.drained = set() if is_placed else {1}
    advance(world, 1_020.0, state=AttemptState.RUNNING)
    if is_placed:
        world.conditions[1] = NodeCondition.DOWN
    correct(world)
    advance(world, 1_080.0)
    assert runs(world) == ["dump-run-2"]


def test_an_unchanged_job_with_a_stuck_run_skips_the_tick_and_stores_the_reason():
    """An unchanged job would only get stuck again."""
    world = world_of(a_job())
    advance(world, 1_020.0, **STUCK["missing image"])
    advance(world, 1_080.0, **STUCK["missing image"])
    assert runs(world) == ["dump-run-1"]
    reason = world.stored[cron_key(a_key("dump"))].skipped_reason
    assert reason == "run 1 is stuck: no such image"


@pytest.mark.parametrize("how", ["first attempt", "retry", "unknown", "unreachable"])
def test_a_running_retrying_or_unobserved_run_is_not_replaced_by_the_next_tick(how):
    """An earlier failure or an outdated report is no reason to end it."""
    world = world_of(a_job(), nodes=1)
    running = {"state": AttemptState.RUNNING, "started_unix_s": 1_020.0}
    report = {
        "first attempt": running,
        "retry": {**running, "restarts": 2},
        "unknown": {},
        "unreachable": STUCK["crash loop"],
    }[how]
    advance(world, 1_020.0, **report)
    if how == "unreachable":
        world.conditions[1] = NodeCondition.UNREACHABLE
    correct(world)
    advance(world, 1_500.0, **report)
    assert runs(world) == ["dump-run-1"]
    assert not any(task.stop for task in world.all_tasks())


def test_a_slow_crash_loop_is_replaced_at_its_next_restart():
    """The node restarts it without a pause, so the leader only ever sees it running."""
    world = world_of(a_job())
    advance(world, 1_020.0)
    correct(world)
    advance(world, 1_080.0, state=AttemptState.RUNNING, restarts=1, started_unix_s=1_060.0)
    assert runs(world) == ["dump-run-1"]
    advance(world, 1_100.0, state=AttemptState.RUNNING, restarts=2, started_unix_s=1_100.0)
    assert runs(world) == ["dump-run-2"]
