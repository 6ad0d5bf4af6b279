"""Checks that every tick of a job was decided once: it ran, waits, or was skipped for a reason."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from dray.model import ServiceRecord
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.store.core.records import CronVerdict

__all__ = ["JOB", "PERIOD_S", "SCHEDULE", "TickChecks"]

JOB: Final = "dump"
PERIOD_S: Final = 5
SCHEDULE: Final = f"@every {PERIOD_S}s"
LATE_MAX_S: Final = 2.0  # of a leader that nothing keeps from planning


class TickChecks:
    """What schedulers have stored about the ticks of one job."""

    def __init__(self) -> None:
        """Start before the first tick."""
        self.runs: Counter[float] = Counter()
        self.skipped: set[float] = set()
        self.may_go_back = False  # the wall clock was set far back
        self._made: set[str] = set()
        self._last: CronVerdict | None = None

    def run(self, record: ServiceRecord) -> Iterator[str]:
        """Take a run that was stored; yield what is wrong."""
        run = record.spec.dray.run
        assert run is not None
        if record.spec.name in self._made:
            return  # it is changed, not made
        self._made.add(record.spec.name)
        self.runs[run.due_unix_s] += 1
        if self.runs[run.due_unix_s] > 1:
            yield f"the tick {run.due_unix_s} runs twice"

    def clock(self, verdict: CronVerdict) -> Iterator[str]:
        """Take what was decided; yield what is wrong."""
        last, self._last = self._last, verdict
        self.skipped.add(verdict.skipped_unix_s)
        if last is None or verdict.tick_unix_s == last.tick_unix_s:
            return
        tick = verdict.tick_unix_s
        if tick < last.tick_unix_s:
            if self.may_go_back:
                return
            yield f"the clock of {verdict.service} goes back to {tick}"
        if not self.runs[tick] and tick not in (verdict.skipped_unix_s, verdict.waits_unix_s):
            yield f"nothing was decided of the tick {tick}"

    def missed(self, since_unix_s: float, until_unix_s: float) -> Iterator[str]:
        """Yield the ticks of a time without faults that nobody has decided."""
        tick, schedule = since_unix_s, Schedule.parse(SCHEDULE)
        while (tick := schedule.next_time_after(tick) or until_unix_s) < until_unix_s - LATE_MAX_S:
            if not self.runs[tick] and tick not in self.skipped:
                yield f"the tick {tick} was missed"
