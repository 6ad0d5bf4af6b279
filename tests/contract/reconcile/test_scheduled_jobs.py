"""Jobs that run by the clock: one run a tick, of one revision, whatever happens meanwhile."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    ONLY_BY_HAND,
    JobRun,
    Overlap,
    ServiceMode,
    ServiceModeKind,
)
from dray.names import SchedulerId
from dray.scheduler.planning.jobs.runs import apply_run_options, build_run_service
from dray.scheduler.planning.reconcile.jobs import RUN_HISTORY_MAX
from dray.scheduler.store.core.keys import cron_key
from dray.scheduler.store.core.records import CronVerdict, LeaderRecord
from dray.scheduler.store.core.snapshot import Leader, Snapshot
from dray.views import RunOptions
from tests.contract.reconcile.jobs import a_job, end_all, ended, go_on, runs, world_of
from tests.contract.reconcile.world import World
from tests.support.builders import CLUSTER_ID, a_key, a_record, a_service, an_id

MINUTE_S = 60.0


def test_a_run_starts_at_the_scheduled_time_and_not_on_apply_or_update() -> None:
    """Neither the first sight of a job, nor another revision or schedule of it runs anything."""
    world = world_of(a_job())
    go_on(world)
    assert runs(world) == []
    assert world.plan().wake_at_unix_s == 1_020.0
    world.services[a_key("dump")] = a_job(image="dump:2")
    go_on(world)
    world.now_unix_s = 1_081.0  # after a tick of the new schedule
    world.services[a_key("dump")] = replace(a_job(schedule="*/2 * * * *"), created_unix_s=1_081.0)
    go_on(world)
    assert runs(world) == []
    world.now_unix_s = 1_200.5
    go_on(world)
    assert runs(world) == ["dump-run-1"]
    assert [task.slot.service for task in world.all_tasks()] == ["dump-run-1"]
    end_all(world)
    (verdict,) = ended(world)
    assert (verdict.run.due_unix_s, verdict.exit_code) == (1_200.0, 0)
    assert verdict.ended_unix_s - verdict.started_unix_s == 5.0
    assert len(verdict.node_ids) == 1
    assert (runs(world), world.all_tasks()) == ([], [])


def test_a_run_of_a_singleton_job_is_a_singleton() -> None:
    """It never runs on both sides of a broken network; another command beside it is no copy."""
    record = a_job(singleton=True)
    assert build_run_service(record, JobRun("dump", 1), 0.0).spec.dray.singleton
    assert not apply_run_options(record.spec, RunOptions(("id",))).dray.singleton


def test_a_missed_tick_runs_only_if_the_job_was_applied_before_it() -> None:
    """Also when nobody led at that time; what was before it does not."""
    for applied_unix_s, expected in ((1_010.0, ["dump-run-1"]), (1_021.0, [])):
        world = World.of(replace(a_job(), created_unix_s=applied_unix_s))
        world.now_unix_s = 1_079.0
        go_on(world)
        assert runs(world) == expected


def test_a_scheduled_run_has_its_due_time_in_the_dray_tick_variable() -> None:
    """Not one of a run by hand; who repeats a tick says which."""
    record = a_job()

    def ticks(due_unix_s: float, *told: str) -> list[str | None]:
        asked = replace(record, spec=apply_run_options(record.spec, RunOptions(environment=told)))
        container = build_run_service(asked, JobRun("dump", 1, due_unix_s), 0.0).spec.task.container
        return [each.value for each in container.environment if each.name == "DRAY_TICK"]

    assert ticks(1_020.0) == ["1970-01-01T00:17:00Z"]
    assert ticks(0.0) == []
    assert ticks(1_020.0, "DRAY_TICK=yesterday") == ["yesterday"]


def test_a_job_without_replicas_does_not_run() -> None:
    """What passed meanwhile is not made up for."""
    none = replace(a_job(), spec=a_job().spec.scaled(0))
    world = world_of(a_job())
    again = replace(a_job(), created_unix_s=1_000.0 + 2 * MINUTE_S)
    for record, count in ((none, 0), (again, 0), (again, 1)):
        world.services[a_key("dump")] = record
        world.now_unix_s += MINUTE_S
        go_on(world)
        assert len(runs(world)) == count


def test_a_running_run_keeps_its_image_after_an_update_and_the_next_gets_the_new() -> None:
    """A deploy meanwhile replaces nothing; the next run has the new image."""
    world = world_of(a_job())
    world.now_unix_s += MINUTE_S
    go_on(world)
    before = world.all_tasks()
    world.services[a_key("dump")] = replace(a_job(image="dump:2"), revision=2)  # type: ignore[arg-type]
    go_on(world)
    assert world.all_tasks() == before
    images = []
    for _ in range(2):
        images += [
            record.spec.task.container.image.reference
            for key, record in world.services.items()
            if key.service != "dump"
        ]
        end_all(world)
        world.now_unix_s += MINUTE_S
        go_on(world)
    assert images == ["dump:1", "dump:2"]


@pytest.mark.parametrize(
    ("overlap", "during", "after"),
    [
        (Overlap.SKIP, ["dump-run-1"], []),
        (Overlap.WAIT, ["dump-run-1"], ["dump-run-2"]),
        (Overlap.REPLACE, ["dump-run-1"], ["dump-run-2"]),
    ],
)
def test_a_tick_during_a_run_skips_waits_or_replaces(
    overlap: Overlap, during: list[str], after: list[str]
) -> None:
    """There are never two: the tick is skipped, waits, or ends the earlier run first."""
    world = world_of(a_job(overlap))
    for _ in range(2):
        world.now_unix_s += MINUTE_S
        go_on(world)
    assert runs(world) == during
    assert [task.stop for task in world.all_tasks()] == [overlap is Overlap.REPLACE]
    end_all(world)
    assert runs(world) == after
    (first,) = ended(world)
    assert bool(first.exit_code) is (overlap is Overlap.REPLACE)


def test_a_manual_run_is_not_replaced_by_a_tick() -> None:
    """A tick waits for it, whatever the job says."""
    world = world_of(a_job(Overlap.REPLACE))
    asked = build_run_service(world.services[a_key("dump")], JobRun("dump", 7), world.now_unix_s)
    world.services[a_key("dump-run-7")] = asked
    go_on(world)
    world.now_unix_s += MINUTE_S
    go_on(world)
    assert runs(world) == ["dump-run-7"]
    assert not any(task.stop for task in world.all_tasks())
    end_all(world)
    assert runs(world) == ["dump-run-8"]


@pytest.mark.parametrize("stored", [0, 1, 2])
def test_a_plan_that_was_committed_in_part_runs_no_tick_twice(stored: int) -> None:
    """The run itself tells its tick, so the next leader knows, however far the last one got."""
    world = world_of(a_job())
    world.now_unix_s += MINUTE_S
    world.carry_out(world.plan(), actions_max=stored)
    go_on(world)
    end_all(world)
    assert [each.run.due_unix_s for each in ended(world)] == [1_020.0]


def test_a_leader_whose_clock_is_behind_runs_no_tick_again() -> None:
    """Only the run was stored, and is over before its tick comes by the next leader's clock."""
    world = world_of(a_job())
    world.now_unix_s += MINUTE_S
    world.carry_out(world.plan(), actions_max=1)
    world.now_unix_s = 1_019.0
    go_on(world)
    end_all(world)
    world.now_unix_s = 1_021.0
    go_on(world)
    assert [each.run.due_unix_s for each in ended(world)] == [1_020.0]
    assert runs(world) == []


def test_a_leader_that_boots_with_an_old_clock_repeats_no_tick_unless_it_stays_old() -> None:
    """Its clock is set soon. One that stays so is right, and the last leader's was ahead."""

    class Led(World):
        def snapshot(self) -> Snapshot:
            record = LeaderRecord(SchedulerId(an_id(1)), CLUSTER_ID, 1, "", since_unix_s=1_030.0)
            return replace(super().snapshot(), leader=Leader(record, 1, 1))

    for later, expected in (((100_000.0, 100_019.0), []), ((1_700.0, 1_745.0), ["dump-run-1"])):
        world = Led.of(a_job(), nodes=1)
        world.stored[cron_key(a_key("dump"))] = CronVerdict(a_key("dump"), 99_960.0, "* * * * *")
        for world.now_unix_s in (1_031.0, *later):
            go_on(world, 2)
        assert runs(world) == expected


def test_run_history_keeps_exit_codes_and_drops_the_oldest_runs() -> None:
    """Its exit code stays; of each job the last runs are known."""
    world = world_of(a_job())
    for number in range(RUN_HISTORY_MAX + 3):
        world.now_unix_s += MINUTE_S
        go_on(world)
        end_all(world, exit_code=3 if number > RUN_HISTORY_MAX else 0)
    found = ended(world)
    assert [each.run.number for each in found] == list(range(4, RUN_HISTORY_MAX + 4))
    assert [each.exit_code for each in found][-3:] == [0, 3, 3]


def test_removing_a_job_removes_its_running_run_and_its_history() -> None:
    """Its run is ended, and what was known of it goes."""
    world = world_of(a_job())
    world.now_unix_s += MINUTE_S
    go_on(world)
    del world.services[a_key("dump")]
    go_on(world)
    end_all(world)
    assert (world.services, world.all_tasks(), world.stored) == ({}, [], {})


def test_a_service_that_becomes_a_manual_job_stops_its_tasks_and_starts_no_run() -> None:
    """Then it runs when it is time, or when somebody asks."""
    world = World.of(a_record(a_service("dump")))
    world.settle()
    world.services[a_key("dump")] = a_job(schedule=ONLY_BY_HAND)
    go_on(world)
    assert all(task.stop for task in world.all_tasks())
    world.now_unix_s += 10 * MINUTE_S
    end_all(world)
    assert (runs(world), world.all_tasks()) == ([], [])
    assert not any(isinstance(each, CronVerdict) for each in world.stored.values())


def test_a_schedule_with_an_unknown_time_zone_gets_a_note_in_the_plan() -> None:
    """Another program than the loader may have asked for it."""
    world = World.of(a_job(schedule="0 0 * * *", schedule_timezone="Europe/Atlantis"))
    (note,) = world.plan().notes
    assert "Europe/Atlantis" in note.message


def test_a_global_run_waits_until_every_node_is_known() -> None:
    """A new leader does not take a run for done because it has not heard of the nodes yet."""
    record = a_job()
    mode = ServiceMode(ServiceModeKind.GLOBAL_JOB, 0)
    world = world_of(replace(record, spec=replace(record.spec, mode=mode)))
    world.now_unix_s += MINUTE_S
    world.carry_out(world.plan())
    known, world.conditions = world.conditions, {}
    go_on(world)
    assert runs(world) == ["dump-run-1"]
    world.conditions = known
    go_on(world)
    assert len(world.all_tasks()) == 2
    end_all(world)
    (verdict,) = ended(world)
    assert len(verdict.node_ids) == 2


def test_a_standalone_attached_run_without_a_node_ends_after_an_hour() -> None:
    """Its client may be gone, and without a node nobody would notice."""
    run = JobRun("dump", 1, is_attached=True, is_standalone=True)
    world = World.of(build_run_service(a_job(), run, 1_000.0), nodes=0)
    world.promotions["shop"] = ()  # gives the world a project, which keeps the result
    go_on(world)
    assert runs(world) == ["dump-run-1"]
    world.now_unix_s += 61 * MINUTE_S
    go_on(world)
    assert runs(world) == []
    assert [verdict.exit_code for verdict in ended(world)] == [143]


@pytest.mark.parametrize("is_attached", [True, False])
def test_a_drain_waits_for_a_run(is_attached) -> None:
    """Stopping it would cut a migration in half, and its input cannot be sent again."""
    run = JobRun("dump", 1, is_attached=is_attached, is_standalone=True)
    world = World.of(build_run_service(a_job(), run, 1_000.0), nodes=2)
    world.promotions["shop"] = ()
    go_on(world)
    before = world.all_tasks()
    world.drained |= {number for number, tasks in world.tasks.items() if tasks}
    go_on(world)
    assert len(before) == 1
    assert world.all_tasks() == before
