"""Generates cluster events for job runs that start, finish or are skipped."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.model import EventKind, EventLevel
from dray.scheduler.planning.reconcile import service_display_name
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.records import CronVerdict, RunVerdict
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys

__all__ = ["run_events"]

SKIP_EVENT_INTERVAL_S: Final = (
    3_600.0  # consecutive skipped runs closer than this give no new event
)


def run_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield events for the runs and skipped runs between two snapshots."""
    for key in sorted(differing_keys(before.services, after.services)):
        record = after.services.get(key)
        if record is None or record.spec.dray.run is None or key in before.services:
            continue
        run = record.spec.dray.run
        subject = f"{key.project}/{run.job}"
        message = f"run {run.number} of {subject} starts"
        by = "" if run.due_unix_s else record.by
        yield EventDraft(EventKind.JOB, EventLevel.INFO, subject, message, "run begins", by=by)
    for job in sorted(differing_keys(before.run_verdicts, after.run_verdicts)):
        ended = after.run_verdicts.get(job)
        if ended is not None and job not in before.run_verdicts:
            yield _run_ended_event(ended)
    for key in sorted(differing_keys(before.cron_verdicts, after.cron_verdicts)):
        old, new = before.cron_verdicts.get(key), after.cron_verdicts.get(key)
        if old is None or new is None or new.skipped_unix_s <= old.skipped_unix_s:
            continue
        was_skipped = old.skipped_unix_s == old.tick_unix_s
        if not was_skipped or new.skipped_unix_s - old.skipped_unix_s >= SKIP_EVENT_INTERVAL_S:
            yield _run_skipped_event(new)


def _run_ended_event(verdict: RunVerdict) -> EventDraft:
    subject, number = service_display_name(verdict.job), verdict.run.number
    fields = (("exit_code", str(verdict.exit_code)),)
    if not verdict.exit_code:
        took = ""
        if verdict.started_unix_s:
            took = f" after {max(0.0, verdict.ended_unix_s - verdict.started_unix_s):.0f} s"
        message = f"run {number} of {subject} has completed{took}"
        return EventDraft(EventKind.JOB, EventLevel.INFO, subject, message, "run completed", fields)
    if verdict.run.stopped:
        message = f"run {number} of {subject} was stopped early: {verdict.run.stopped}"
        return EventDraft(EventKind.JOB, EventLevel.INFO, subject, message, "run ended", fields)
    message = f"run {number} of {subject} has failed: "
    message += verdict.reason or f"exit code {verdict.exit_code}"
    return EventDraft(EventKind.JOB, EventLevel.WARNING, subject, message, "run failed", fields)


def _run_skipped_event(verdict: CronVerdict) -> EventDraft:
    subject = service_display_name(verdict.service)
    message = f"{subject} did not run as scheduled: {verdict.skipped_reason}"
    return EventDraft(EventKind.JOB, EventLevel.WARNING, subject, message, "run skipped")
