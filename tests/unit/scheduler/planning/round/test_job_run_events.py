"""Events of jobs: each run is told once, and a job that is busy for long does not flood them."""

from __future__ import annotations

from dataclasses import replace

from dray.model import (
    EventLevel,
    JobRun,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceRevision,
)
from dray.scheduler.planning.round.events import run_events
from dray.scheduler.planning.round.service_events import verdict_events
from dray.scheduler.store.core.records import CronVerdict, JobVerdict, RunVerdict
from tests.support.builders import a_key, a_record, a_service, a_slot, a_snapshot

JOB = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
RUN = JobRun("dump", 1)


def test_a_failed_run_gives_one_warning_and_a_stopped_run_one_info_event() -> None:
    """One that somebody has ended did not fail."""
    run = a_record(a_service("dump-run-1", mode=JOB, dray=ServiceExtensions(run=RUN)))
    before = a_snapshot([run])
    slot = a_slot(1, "dump-run-1")
    failed = JobVerdict(slot, ServiceRevision(1), 3, "exit code 3")
    assert not list(verdict_events(before, replace(before, job_verdicts={slot: failed})))
    for stopped, level, words in (
        ("", EventLevel.WARNING, "has failed: exit code 3"),
        ("ann ended it", EventLevel.INFO, "was stopped early: ann ended it"),
    ):
        verdict = RunVerdict(a_key("dump"), replace(RUN, stopped=stopped), 0.0, exit_code=3)
        [event] = run_events(before, replace(before, run_verdicts={(a_key("dump"), 1): verdict}))
        assert (event.level, event.message) == (level, f"run 1 of shop/dump {words}")


def test_frequent_skipped_ticks_give_one_event_and_daily_ones_one_each() -> None:
    """Those of a daily job are one each."""
    for period_s, expected in ((60.0, 1), (86_400.0, 3)):
        before, told = a_snapshot(), 0
        for number in range(4):
            tick_s = 1e9 + number * period_s
            verdict = CronVerdict(a_key("dump"), tick_s, skipped_unix_s=tick_s if number else 0.0)
            after = replace(before, cron_verdicts={a_key("dump"): verdict})
            told += len(list(run_events(before, after)))
            before = after
        assert told == expected
