"""What a tick does: each is decided once, whoever leads and whatever its clock says."""

from __future__ import annotations

import random

import pytest

from dray.model import MissedTicks, Overlap
from dray.scheduler.planning.jobs.schedule import Schedule, SchedulePolicy, TickState, advance_ticks

MINUTES = SchedulePolicy(Schedule.parse("* * * * *"))
START = TickState(600.0)


def test_a_due_tick_runs_once_even_if_the_clock_goes_back() -> None:
    """It runs when it is due, and not again: also by a leader whose clock is behind."""
    assert advance_ticks(MINUTES, START, 659.9, is_busy=False) == START
    ticks = advance_ticks(MINUTES, START, 660.2, is_busy=False)
    assert (ticks.decided_until_unix_s, ticks.tick_to_run_unix_s) == (660.0, 660.0)
    for now_s in (650.0, 660.2, 719.9):
        assert not advance_ticks(MINUTES, ticks, now_s, is_busy=False).tick_to_run_unix_s


@pytest.mark.parametrize(
    ("overlap", "expected"),
    [
        (Overlap.SKIP, (0.0, False, 0.0)),
        (Overlap.WAIT, (0.0, False, 720.0)),
        (Overlap.REPLACE, (0.0, True, 720.0)),
    ],
)
def test_a_tick_during_a_run_follows_the_overlap_policy(
    overlap: Overlap, expected: tuple[float, bool, float]
) -> None:
    """Two that wait are one run, for the later tick; what is skipped is told."""
    clockwork = SchedulePolicy(MINUTES.schedule, overlap)
    ticks = advance_ticks(clockwork, START, 661.0, is_busy=True)
    assert (ticks.tick_to_run_unix_s, ticks.should_stop_current_run) == expected[:2]
    assert bool(ticks.skipped_reason) is (overlap is Overlap.SKIP)
    ticks = advance_ticks(clockwork, ticks, 721.0, is_busy=True)
    assert ticks.decided_until_unix_s == 720.0
    after = advance_ticks(clockwork, ticks, 900.5 - 150.0, is_busy=False)
    assert after.tick_to_run_unix_s == expected[2]
    assert not advance_ticks(clockwork, after, 751.0, is_busy=False).tick_to_run_unix_s


@pytest.mark.parametrize(("missed", "runs"), [(MissedTicks.ONCE, True), (MissedTicks.SKIP, False)])
def test_missed_ticks_run_once_or_are_skipped(missed: MissedTicks, runs: bool) -> None:
    """After an hour without a leader the job runs once, or waits for its next time."""
    clockwork = SchedulePolicy(Schedule.parse("*/10 * * * *"), missed=missed)
    ticks = advance_ticks(clockwork, START, 600.0 + 3_590.0, is_busy=False)
    assert ticks.decided_until_unix_s == 3_600.0
    assert bool(ticks.tick_to_run_unix_s) is runs
    assert bool(ticks.skipped_reason) is not runs
    soon = advance_ticks(clockwork, ticks, 4_201.0, is_busy=False)
    assert soon.tick_to_run_unix_s == 4_200.0


def test_a_schedule_resumes_after_a_clock_years_ahead_is_corrected() -> None:
    """Otherwise the job would not run for years."""
    ticks = advance_ticks(MINUTES, TickState(1e9, queued_tick_unix_s=1e9), 630.0, is_busy=False)
    assert (ticks.decided_until_unix_s, ticks.tick_to_run_unix_s, ticks.queued_tick_unix_s) == (
        630.0,
        0.0,
        0.0,
    )
    assert advance_ticks(MINUTES, ticks, 661.0, is_busy=False).tick_to_run_unix_s == 660.0


@pytest.mark.parametrize("text", ["* * * * *", "*/7 * * * * *", "@every 10s", "30 2 * * *"])
def test_leaders_with_different_clocks_run_each_tick_once(text: str) -> None:
    """Leaders change, their clocks differ by seconds, and some decisions are lost on the way."""
    rng = random.Random(text)
    clockwork = SchedulePolicy(Schedule.parse(text, "Europe/Berlin"))
    start = true_s = 1_792_800_000.0  # the day before clocks go back
    ticks, runs, skew_s = TickState(start), [], 0.0
    for _ in range(500):
        true_s += rng.uniform(0.0, 20_000.0 if text.startswith("30") else 4.0)
        if rng.random() < 0.1:
            skew_s = rng.uniform(-3.0, 3.0)
        after = advance_ticks(clockwork, ticks, true_s + skew_s, is_busy=False)
        if rng.random() < 0.8:  # else the store did not take it
            ticks = after
            runs += [after.tick_to_run_unix_s] if after.tick_to_run_unix_s else []
    every, at_s = [], start
    while (at_s := clockwork.schedule.next_time_after(at_s) or 0.0) <= ticks.decided_until_unix_s:
        every.append(at_s)
    late = {run for run in runs if run not in every}
    assert runs == sorted(set(runs))
    assert not late
    assert len(runs) > 0.8 * len(every)  # several that were due together are one
