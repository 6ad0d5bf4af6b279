"""Builds jobs and finishes their runs in the in-memory cluster."""

from __future__ import annotations

from dataclasses import replace

from dray.model import (
    AttemptReport,
    AttemptState,
    Overlap,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceRecord,
)
from dray.scheduler.store.core.records import RunVerdict
from tests.contract.reconcile.world import World
from tests.support.builders import a_record, a_service

JOB = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)


def a_job(
    overlap: Overlap = Overlap.SKIP, image: str = "dump:1", **changes: object
) -> ServiceRecord:
    """Return a job of every minute."""
    told = {"schedule": "* * * * *", "overlap": overlap, **changes}
    spec = a_service("dump", mode=JOB, image=image, dray=ServiceExtensions(**told))  # type: ignore[arg-type]
    return replace(a_record(spec), created_unix_s=1_000.0)


def world_of(record: ServiceRecord, nodes: int = 2) -> World:
    """Return a world whose job was seen once, at 1,000 s."""
    world = World.of(record, nodes=nodes)
    world.carry_out(world.plan())
    return world


def runs(world: World) -> list[str]:
    """Return the runs that are not over."""
    return sorted(key.service for key in world.services if key.service != "dump")


def ended(world: World) -> list[RunVerdict]:
    """Return what is known of earlier runs, by number."""
    found = [each for each in world.stored.values() if isinstance(each, RunVerdict)]
    return sorted(found, key=lambda each: each.run.number)


def end_all(world: World, exit_code: int = 0) -> None:
    """Let every task end, and the plans see it."""
    state = AttemptState.FAILED if exit_code else AttemptState.COMPLETED
    for task in world.all_tasks():
        world.attempts[task.task_id] = AttemptReport(
            task.task_id,
            1,
            AttemptState.STOPPED if task.stop else state,
            exit_code=exit_code,
            started_unix_s=world.now_unix_s - 5,
            since_unix_s=world.now_unix_s,
        )
    go_on(world)


def go_on(world: World, rounds: int = 4) -> None:
    """Carry out some plans."""
    for _ in range(rounds):
        world.carry_out(world.plan())
