"""The views of jobs and their runs."""

from __future__ import annotations

from dray.cli.views.jobs import JobsView, job_lines
from dray.views import Job, Run

NOW_S = 1_000_000.0
LAST = Run(17, 999_000.0, 999_000.5, 999_001.0, 999_061.0, 0, nodes=("n1",))
FAILED = Run(16, 0.0, 990_000.0, 990_001.0, 990_002.0, 3, "exit code 3: disk full", by="ann")
BACKUP = Job("shop", "backup", "0 3 * * *", "Europe/Berlin", NOW_S + 7_200, runs=(LAST, FAILED))
BUSY = Job(
    *("shop", "sync", "@every 60s", "", NOW_S + 30),
    skipped_unix_s=NOW_S - 30,
    skipped_reason="the previous run had not ended",
    runs=(Run(2, NOW_S - 90, NOW_S - 90, NOW_S - 89),),
)
NEVER = Job("shop", "restore", "never")


def test_a_job_row_shows_the_next_run_and_the_last_result() -> None:
    """A named job has a row for each run that is kept."""
    assert JobsView((BACKUP, BUSY, NEVER), NOW_S).table().rows == (
        ("shop/backup", "0 3 * * * Europe/Berlin", "in 2 h", "17", "17 min ago", "1 min", "0", ""),
        ("shop/sync", "@every 60s", "in 30 s", "2", "1 min ago", "1 min", "", "running"),
        ("shop/restore", "by hand", "", "", "", "", "", ""),
    )
    rows = JobsView((BACKUP,), NOW_S, shows_all_runs=True).table().rows
    assert rows[1] == ("", "", "", "16", "3 h ago", "1 s", "3", "exit code 3: disk full")


def test_a_job_explanation_lists_recent_and_skipped_runs() -> None:
    """And why the job did not run when it was time."""
    assert job_lines(BACKUP) == [
        "runs 0 3 * * * Europe/Berlin, next at 1970-01-12T15:46:40.000Z",
        "run 17 ended at 1970-01-12T13:31:01.000Z after 1 min",
        "run 16 failed at 1970-01-12T11:00:02.000Z after 1 s: exit code 3: disk full",
    ]
    assert job_lines(BUSY)[1:] == [
        "did not run at 1970-01-12T13:46:10.000Z: the previous run had not ended",
        "run 2 is running",
    ]
