"""Services that end run once, and what waits for them starts then."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import AttemptReport, AttemptState, ServiceMode
from dray.scheduler.store.core.records import RolloutVerdict
from tests.contract.reconcile.builders import compose_world, with_new_image
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record

COMPLETED = AttemptState.COMPLETED


def run(world: World, once: str, rounds: int = 12) -> list[str]:
    """Let tasks run, and those of one service end at once; return what began, in order."""
    began: dict[str, str] = {}
    for _ in range(rounds):
        world.carry_out(world.plan())
        for task in world.all_tasks():
            began.setdefault(task.task_id, task.slot.service)
            is_over = task.slot.service == once
            state = AttemptState.STOPPED if task.stop else AttemptState.RUNNING
            report = AttemptReport(task.task_id, 1, COMPLETED if is_over else state)
            world.attempts[task.task_id] = replace(report, exit_code=0 if is_over else None)
        world.now_unix_s += 10.0
    return list(began.values())


@pytest.mark.parametrize("keys", [{}, {"restart": "no"}], ids=["bare", "no"])
def test_a_service_completed_successfully_dependency_runs_once_before_its_dependent(
    keys: dict[str, object],
) -> None:
    """The usual pattern of Compose files: no deploy.mode, only the condition."""
    waits = {"migrate": {"condition": "service_completed_successfully"}}
    world = compose_world(migrate=keys, web={"depends_on": waits})
    assert run(world, "migrate") == ["migrate", "web"]
    assert [task.slot.service for task in world.all_tasks()] == ["web"]


def test_a_migration_scaled_to_zero_blocks_no_dependent() -> None:
    """There is nothing that could complete."""
    waits = {"migrate": {"condition": "service_completed_successfully"}}
    world = compose_world(migrate={"scale": 0}, web={"depends_on": waits})
    assert run(world, "") == ["web"]


def migrated() -> World:
    """Return a world whose web runs after its migration, both of revision 1."""
    waits = {"migrate": {"condition": "service_completed_successfully"}}
    world = compose_world(migrate={}, web={"depends_on": waits})
    run(world, "migrate")
    for key, record in world.services.items():
        world.revisions[key, record.revision] = record
    return world


def running_in(world: World) -> set[tuple[str, int, int]]:
    """Return service, slot and revision of every task."""
    return {
        (each.slot.service, each.slot.slot, each.service_revision) for each in world.all_tasks()
    }


def test_an_update_does_not_wait_for_a_non_job_dependency_to_complete() -> None:
    """An earlier release stored such a dependency as a service, not as a job."""
    world = migrated()
    web, migrate = a_key("web"), a_key("migrate")
    job = replace(with_new_image(world.services[migrate].spec), mode=ServiceMode())
    world.services[migrate] = a_record(job, revision=2)
    world.services[web] = a_record(with_new_image(world.services[web].spec), revision=2)
    run(world, "")
    assert ("web", 1, 2) in running_in(world)


def test_an_update_waits_for_the_new_migration() -> None:
    """The old tasks serve until it has run; new slots do as they do."""
    world = migrated()
    for key, record in list(world.services.items()):
        replicas = 2 if key == a_key("web") else 1
        world.services[key] = a_record(with_new_image(record.spec, replicas), revision=2)
    run(world, "")  # it takes long
    assert running_in(world) == {("migrate", 1, 2), ("web", 1, 1), ("web", 2, 1)}
    rollout = next(value for value in world.stored.values() if isinstance(value, RolloutVerdict))
    assert rollout.message == "waits for migrate to complete"
    run(world, "migrate")
    assert running_in(world) == {("web", 1, 2), ("web", 2, 2)}


def test_a_dependency_that_exited_at_once_counts_as_started() -> None:
    """Nobody may have heard that it ran; it is not run again for that."""
    waits = {"setup": {"condition": "service_started"}}
    world = compose_world(setup={"restart": "no"}, web={"depends_on": waits})
    assert run(world, "setup") == ["setup", "web"]


def test_an_update_reruns_an_exited_service() -> None:
    """Nothing of it is left to replace, so there is no rollout that could fail."""
    world = compose_world(setup={"restart": "no"})
    assert run(world, "setup") == ["setup"]
    (record,) = world.services.values()
    world.revisions[a_key("setup"), record.revision] = record
    changed = replace(record.spec, task=replace(record.spec.task, force=1))
    world.services[a_key("setup")] = a_record(changed, revision=2)
    run(world, "setup")
    assert [(task.service_revision, task.stop) for task in world.all_tasks()] == [(2, False)]
    assert [(v.service_revision, v.exit_code) for v in world.stored.values()] == [(2, 0)]


def has_other_rule(before: str, after: str) -> set[tuple[str, int, int]]:
    """Return what is there after a service has ended and its restart rule has changed."""
    world = compose_world(setup={"restart": before})
    run(world, "setup")
    (old,) = world.services.values()
    world.revisions[a_key("setup"), old.revision] = old
    (new,) = compose_world(setup={"restart": after}).services.values()
    world.services[a_key("setup")] = a_record(new.spec, revision=2)
    run(world, "")
    assert world.stored == {}, "nothing ran that an update could replace"
    return running_in(world)


def test_an_exited_service_is_replaced_only_if_its_new_restart_policy_is_always() -> None:
    """It starts again if the new rule has it run always, and stays ended otherwise."""
    assert has_other_rule("no", "always") == {("setup", 1, 2)}
    assert has_other_rule("no", "on-failure") == {("setup", 1, 1)}
    assert has_other_rule("always", "no") == {("setup", 1, 1)}
