"""Formats jobs with their schedules and recent runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.model import ONLY_BY_HAND

if TYPE_CHECKING:
    from dray.views import Job, Run


@dataclass(frozen=True, slots=True)
class JobsView:
    """A list of jobs; without `shows_all_runs` the table shows only each job's last run."""

    jobs: Sequence[Job]
    now_s: float
    shows_all_runs: bool = False

    def table(self) -> Table:
        """Return one row per run; a job that never ran has one too."""
        rows: list[tuple[str, ...]] = []
        failures = set()
        for job in self.jobs:
            head = (
                f"{job.project}/{job.service}",
                _format_schedule(job),
                self._format_next_run(job),
            )
            shown = job.runs if self.shows_all_runs else job.runs[:1]
            for run in shown or (None,):
                if run is not None and run.exit_code:
                    failures.add((len(rows), "EXIT"))
                rows.append((*head, *self._format_run_cells(run), self._format_note(job, run)))
                head = ("", "", "")
        columns = ("JOB", "SCHEDULE", "NEXT", "RUN", "STARTED", "TOOK", "EXIT", "NOTE")
        return Table(
            columns,
            tuple(rows),
            has_notes_column=True,
            failing_cells=frozenset(failures),
            empty_text="no jobs; `x-dray: {schedule: …}` on a service creates one",
        )

    def _format_next_run(self, job: Job) -> str:
        if job.waits_unix_s:
            return "waits"
        return f"in {format_age(self.now_s, job.next_unix_s)}" if job.next_unix_s else ""

    def _format_run_cells(self, run: Run | None) -> tuple[str, ...]:
        if run is None:
            return "", "", "", ""
        since = format_age(run.started_unix_s, self.now_s)
        return (
            str(run.number or ""),
            f"{since} ago" if since else "",
            format_age(run.started_unix_s, run.ended_unix_s or self.now_s),
            "" if run.exit_code is None else str(run.exit_code),
        )

    def _format_note(self, job: Job, run: Run | None) -> str:
        if run is not None and (run.reason or run.exit_code is None):
            return run.reason or "running"
        if run is not None and job.skipped_unix_s <= run.created_unix_s:
            return ""
        since = format_age(job.skipped_unix_s, self.now_s)
        return f"did not run {since} ago: {job.skipped_reason}" if since else ""

    def to_json(self) -> object:
        """Return one object per job, with its runs."""
        return [job_to_json(job) for job in self.jobs]


def job_to_json(job: Job) -> dict[str, object]:
    """Return a job as JSON values."""
    return {
        "project": job.project,
        "service": job.service,
        "schedule": job.schedule,
        "timezone": job.timezone,
        "next": format_timestamp(job.next_unix_s),
        "waiting": format_timestamp(job.waits_unix_s),
        "skipped": format_timestamp(job.skipped_unix_s),
        "skipped_reason": job.skipped_reason,
        "runs": [_run_to_json(run) for run in job.runs],
    }


def job_lines(job: Job) -> list[str]:
    """Return when a job runs next, and how it went last, for `dray explain`."""
    lines = []
    if job.schedule:
        then = f", next at {format_timestamp(job.next_unix_s)}" if job.next_unix_s else ""
        lines.append(f"runs {_format_schedule(job)}{then}")
    if job.waits_unix_s:
        lines.append(
            f"the run of {format_timestamp(job.waits_unix_s)} waits until the previous one "
            "has ended"
        )
    if job.skipped_unix_s:
        lines.append(f"did not run at {format_timestamp(job.skipped_unix_s)}: {job.skipped_reason}")
    for run in job.runs[:3]:
        name = f"run {run.number}" if run.number else "it"
        if run.exit_code is None:
            state = "has not finished" if run.reason else "is running"
            lines.append(f"{name} {state}{f': {run.reason}' if run.reason else ''}")
            continue
        took = format_age(run.started_unix_s, run.ended_unix_s)
        when = f"at {format_timestamp(run.ended_unix_s)}{f' after {took}' if took else ''}"
        reason = run.reason or f"exit code {run.exit_code}"
        lines.append(f"{name} failed {when}: {reason}" if run.exit_code else f"{name} ended {when}")
    return lines


def _format_schedule(job: Job) -> str:
    if job.schedule == ONLY_BY_HAND:
        return "by hand"
    return f"{job.schedule} {job.timezone}".rstrip()


def _run_to_json(run: Run) -> dict[str, object]:
    return {
        "run": run.number,
        "due": format_timestamp(run.due_unix_s),
        "created": format_timestamp(run.created_unix_s),
        "started": format_timestamp(run.started_unix_s),
        "ended": format_timestamp(run.ended_unix_s),
        "duration_s": round(run.ended_unix_s - run.started_unix_s, 3)
        if run.started_unix_s and run.ended_unix_s
        else None,
        "exit_code": run.exit_code,
        "reason": run.reason,
        "nodes": list(run.nodes),
        "by": run.by,
    }
