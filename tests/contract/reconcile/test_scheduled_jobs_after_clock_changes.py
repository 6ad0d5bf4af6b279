"""Plans go on when the leader's clock is corrected."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.names import SchedulerId
from dray.scheduler.features.projects.jobs import job_view
from dray.scheduler.planning.reconcile import ObservedState, TaskIndex
from dray.scheduler.planning.wall_clock import UNSET_CLOCK
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.store.core.records import LeaderRecord
from dray.scheduler.store.core.snapshot import Leader, Snapshot
from tests.contract.reconcile.jobs import a_job, end_all, ended, go_on, runs
from tests.contract.reconcile.world import World
from tests.support.builders import CLUSTER_ID, a_key, an_id


class Corrected(World):
    """A world whose leader was elected at 1,000 s, and can have its clock set back."""

    wall_clock = UNSET_CLOCK

    def snapshot(self) -> Snapshot:
        """Return the store with the leader's record."""
        record = LeaderRecord(SchedulerId(an_id(1)), CLUSTER_ID, 1, "", since_unix_s=1_000.0)
        return replace(super().snapshot(), leader=Leader(record, 1, 1))

    def observed(self) -> ObservedState:
        """Return the reports, and how the clock was set."""
        return replace(super().observed(), wall_clock=self.wall_clock)


def _corrected_after_a_run(schedule: str, error_s: float) -> World:
    world = Corrected.of(a_job(schedule=schedule), nodes=1)
    world.carry_out(world.plan())
    world.now_unix_s, world.wall_clock = (
        1_000.0 + error_s,
        UNSET_CLOCK.with_offset(error_s, 1_000.0),
    )
    go_on(world)
    end_all(world)
    assert len(ended(world)) == 1
    world.now_unix_s, world.wall_clock = 1_040.0, world.wall_clock.with_offset(0.0, 1_040.0)
    go_on(world)
    return world


@pytest.mark.parametrize("error_s", [600.0, 70 * 86_400.0], ids=["minutes", "months"])
def test_a_job_runs_at_its_next_tick_after_a_fast_clock_is_set_back(error_s: float) -> None:
    """It does not wait until the clock reaches the last tick that ran."""
    world = _corrected_after_a_run("* * * * *", error_s)
    world.now_unix_s = 1_081.0
    go_on(world)
    assert runs(world) == ["dump-run-2"]
    end_all(world)
    job = job_view(
        ClusterState(world.snapshot(), TaskIndex(), None, world.now_unix_s), a_key("dump")
    )
    assert [run.number for run in job.runs] == [2, 1], "the last run is listed first"


def test_a_daily_tick_is_not_repeated_after_the_clock_is_set_back_15_minutes() -> None:
    """A daily job runs once that day."""
    world = _corrected_after_a_run("30 0 * * *", 900.0)
    world.now_unix_s = 1_801.0
    go_on(world)
    assert runs(world) == []
