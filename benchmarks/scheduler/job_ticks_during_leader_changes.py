"""Counts ticks of jobs that run twice or never while leaders change and commits get lost.

`python -m benchmarks.scheduler.job_ticks_during_leader_changes [--ticks 1000000] [--jobs 2]` plans
a job tick by tick with the real `reconcile`, in virtual time. Leaders change about every third
tick, each with a clock of its own, up to 2 s wrong; the end of a plan may not be stored; now and
then nobody leads for several ticks. A tick may be left out only if the run before it was under way,
or if nobody led at the time and a later one is made up for. Prints JSON; returns 1 if any ran twice
or was missed.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from dray.model import (
    ClusterRecord,
    JobRun,
    ServiceExtensions,
    ServiceKey,
    ServiceMode,
    ServiceModeKind,
    ServiceRecord,
    ServiceRevision,
    StoreRevision,
)
from dray.names import RandomIds, RequestId
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile import ObservedState, PlanScope, reconcile
from dray.scheduler.planning.reconcile.actions import StoreJobRun, StoreVerdict
from dray.scheduler.store.core.records import CronVerdict, RunVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import CLUSTER_ID, a_service

WORLD_TICKS: Final = 10_000
BEGIN_UNIX_S: Final = 1_767_225_600.0  # 2026-01-01
SCHEDULES: Final = {  # with a time zone, and how many of the worlds have it
    ("@every 10s", ""): 7,
    ("*/20 * * * * *", ""): 1,
    ("*/7 * * * *", "Europe/Berlin"): 1,
    ("30 2 * * *", "Europe/Berlin"): 1,
}
JOB: Final = ServiceKey("shop", "backup")
RUNS_REMEMBERED: Final = 2  # the numbers of later runs begin after them

CLOCK_WRONG_S: Final = 2.0
LEADER_CHANGES: Final = 0.3  # of ticks
CHANGES_LOST: Final = 0.1  # of the changes that a plan makes to the store, with all after them
OUTAGES: Final = 0.01  # of ticks
STEPS: Final = 2  # plans for each tick


class World:
    """One job, what is stored about it, and what became of its ticks."""

    def __init__(self, seed: int) -> None:
        """Begin at a time of its own."""
        self.rng = random.Random(seed)
        ((text, zone),) = self.rng.choices(tuple(SCHEDULES), tuple(SCHEDULES.values()))
        self.schedule = Schedule.parse(text, zone)
        mode = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
        spec = a_service(
            JOB.service,
            mode=mode,
            dray=ServiceExtensions(schedule=text, schedule_timezone=zone),
        )
        record = ServiceRecord(JOB.project, spec, ServiceRevision(1), BEGIN_UNIX_S, RequestId("r"))
        self.snapshot = Snapshot(
            ClusterRecord(CLUSTER_ID), StoreRevision(1), services={JOB: record}
        )
        self.ids = RandomIds(self.rng.getrandbits)
        self.runs: Counter[float] = Counter()
        self.ends_unix_s = 0.0
        self.seen_unix_s = 0.0  # the last time for which a leader has decided
        self.outcome: Counter[str] = Counter()

    def live(self, ticks: int) -> Counter[str]:
        """Let so many ticks pass."""
        now_unix_s, wrong_s = BEGIN_UNIX_S, 0.0
        self._plan(now_unix_s, may_lose=False)
        while self.outcome["ticks"] < ticks:
            following = self.schedule.next_time_after(now_unix_s)
            assert following is not None
            if self.rng.random() < OUTAGES:
                for _ in range(self.rng.randrange(1, 5)):
                    following = self.schedule.next_time_after(following) or following
            if self.rng.random() < LEADER_CHANGES:
                wrong_s = self.rng.uniform(-CLOCK_WRONG_S, CLOCK_WRONG_S)
            later = self.schedule.next_time_after(following) or following
            for step in range(STEPS):
                now_unix_s = following + step * (later - following) / STEPS
                self._end_runs(now_unix_s, now_unix_s + wrong_s)
                self._plan(now_unix_s + wrong_s, may_lose=step < STEPS - 1)
        return self.outcome

    def _end_runs(self, now_unix_s: float, leader_unix_s: float) -> None:
        """Let the run that is under way end when it is time."""
        if len(self.snapshot.services) == 1 or now_unix_s < self.ends_unix_s:
            return
        if not self._plan(leader_unix_s, may_lose=True):
            return  # the end of a run is the last change of its plan
        verdicts = {}
        for record in self.snapshot.services.values():
            if (run := record.spec.dray.run) is not None:
                verdicts[JOB, run.number] = RunVerdict(JOB, run, record.created_unix_s)
        services = {JOB: self.snapshot.services[JOB]}
        kept = [*self.snapshot.run_verdicts.items(), *verdicts.items()][-RUNS_REMEMBERED:]
        self.snapshot = replace(self.snapshot, services=services, run_verdicts=dict(kept))

    def _plan(self, leader_unix_s: float, *, may_lose: bool) -> bool:
        """Plan once, and store the changes up to one that is lost; return whether none was."""
        scope = PlanScope({}, frozenset(self.snapshot.services))
        plan = reconcile(self.snapshot, ObservedState(), leader_unix_s, self.ids, scope)
        for change in plan.verdicts:
            if may_lose and self.rng.random() < CHANGES_LOST:
                self.outcome["lost plans"] += 1
                return False
            if isinstance(change, StoreJobRun):
                self._begin(change.record, leader_unix_s)
            elif isinstance(change, StoreVerdict) and isinstance(change.verdict, CronVerdict):
                self._decide(change.verdict)
        self.seen_unix_s = max(self.seen_unix_s, leader_unix_s)
        return True

    def _begin(self, record: ServiceRecord, now_unix_s: float) -> None:
        run = record.spec.dray.run
        assert isinstance(run, JobRun)
        key = ServiceKey(record.project, record.spec.name)
        self.runs[run.due_unix_s] += 1
        self.outcome["run twice"] += self.runs[run.due_unix_s] > 1
        self.outcome["runs"] += 1
        following = self.schedule.next_time_after(now_unix_s) or now_unix_s
        self.ends_unix_s = now_unix_s + (following - now_unix_s) * self.rng.uniform(0.0, 1.1)
        services = {**self.snapshot.services, key: record}
        self.snapshot = replace(self.snapshot, services=services)

    def _decide(self, verdict: CronVerdict) -> None:
        """Count the ticks that are decided with a verdict."""
        before = self.snapshot.cron_verdicts.get(JOB)
        self.snapshot = replace(self.snapshot, cron_verdicts={JOB: verdict})
        if before is None:
            return
        tick = before.tick_unix_s
        while (
            tick := self.schedule.next_time_after(tick) or verdict.tick_unix_s
        ) <= verdict.tick_unix_s:
            self.outcome["ticks"] += 1
            if self.runs[tick]:
                continue
            if verdict.skipped_unix_s == tick:
                self.outcome["skipped, a run was under way"] += 1
            elif tick > self.seen_unix_s and tick != verdict.tick_unix_s:
                self.outcome["nobody led, a later one ran"] += 1
            else:
                self.outcome["missed"] += 1


def live(ticks: int, seed: int) -> Counter[str]:
    """Return what became of the ticks of one world."""
    return World(seed).live(ticks)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the worlds; return 1 if a tick ran twice or was missed."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scheduler.job_ticks_during_leader_changes"
    )
    parser.add_argument("--ticks", type=int, default=1_000_000)
    parser.add_argument("--jobs", type=int, default=2, help="how many processes")
    asked = parser.parse_args(arguments)
    start_s, total = time.monotonic(), Counter({"missed": 0, "run twice": 0})
    worlds = -(-asked.ticks // WORLD_TICKS)
    with multiprocessing.Pool(asked.jobs) as pool:
        lives = partial(live, min(asked.ticks, WORLD_TICKS))
        for outcome in pool.imap_unordered(lives, range(worlds)):
            total += outcome
            total.update({"missed": 0, "run twice": 0})
    report = {
        "worlds": worlds,
        **{name: total[name] for name in sorted({*total, "missed", "run twice"})},
        "duration_s": round(time.monotonic() - start_s, 1),
    }
    print(json.dumps(report, indent=2))
    return 1 if total["missed"] or total["run twice"] else 0


if __name__ == "__main__":
    raise SystemExit(main())
