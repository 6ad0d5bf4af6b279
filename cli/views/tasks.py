"""Formats slots and their tasks for `dray ps`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.text import (
    FAILING_STATES,
    format_age,
    format_timestamp,
    ports_to_json,
    task_state_label,
)
from dray.images import abbreviate_digests
from dray.views.text import enum_name, format_commit, format_ports
lazy from dray.cli.views.tables import Table
lazy from dray.cluster.crash_loops import describe_interruption, restart_count

if TYPE_CHECKING:
    from dray.model import GitCommit
    from dray.views import Task


@dataclass(frozen=True, slots=True)
class TasksView:
    """Slots and their tasks; `now_s` is the wall clock."""

    tasks: Sequence[Task]
    now_s: float

    def table(self) -> Table:
        """Return one row per slot; commits get a column if any is known."""
        has_commits = any(task.commit for task in self.tasks)
        return Table(
            (
                *(
                    "REPLICA",
                    "STATE",
                    "NODE",
                    "REV",
                    *["COMMIT"] * has_commits,
                    "SINCE",
                    "RESTARTS",
                ),
                *("PORTS", "IMAGE", "ADDRESS", "REASON"),
            ),
            tuple(self._table_row(task, with_commit=has_commits) for task in self.tasks),
            has_notes_column=True,
            optional_columns=("ADDRESS", "REV", "IMAGE", "PORTS", *["COMMIT"] * has_commits),
            failing_cells=frozenset(
                (number, "STATE") for number, task in enumerate(self.tasks) if _is_failing(task)
            ),
            empty_text="no containers",
        )

    def _table_row(self, task: Task, *, with_commit: bool) -> tuple[str, ...]:
        slot, observed = task.slot, task.observed
        return (
            f"{slot.project}/{slot.service}.{slot.slot}",
            format_state_with_health(task),
            task.node_name,
            str(task_revision(task) or ""),
            *[format_commit(task.commit)] * with_commit,
            format_age(observed.since_unix_s, self.now_s) if observed else "",
            str(task_restart_count(task)) if observed else "",
            format_ports(task.ports),
            abbreviate_digests(task.image),
            observed.address if observed and not task.is_replaced else "",
            task.reason or _format_traffic_share(task) or describe_interruption(observed),
        )

    def to_json(self) -> object:
        """Return one object per slot; its keys are stable across versions."""
        return [self._task_to_json(task) for task in self.tasks]

    def _task_to_json(self, task: Task) -> dict[str, object]:
        observed = task.observed
        return {
            "project": task.slot.project,
            "service": task.slot.service,
            "slot": task.slot.slot,
            "task_id": task.task_id or "",
            "node": task.node_name,
            "state": task_state_label(task) if task.is_replaced else enum_name(task.state),
            "health": enum_name(observed.health) if observed and _has_current_report(task) else "",
            "image": task.image,
            "address": observed.address if observed else "",
            "since": format_timestamp(observed.since_unix_s) if observed else "",
            "exit_code": observed.exit_code if observed else None,
            "attempt": observed.attempt if observed else None,
            "reason": task.reason,
            "revision": task_revision(task),
            "ports": ports_to_json(task.ports),
            "traffic_percent": task.traffic_percent,
            "restarts": task_restart_count(task),
            "is_crash_looping": task.is_crash_looping,
            "is_replaced": task.is_replaced,
            "interruption": observed.interruption if observed else "",
            "urls": list(task.urls),
            "commit": commit_to_json(task.commit),
        }

    def list_url_lines(self) -> list[str]:
        """Return a line for each URL of the tasks' services."""
        lines = (
            f"{task.slot.project}/{task.slot.service}: {url}"
            for task in self.tasks
            for url in task.urls
        )
        return list(dict.fromkeys(lines))


def format_state_with_health(task: Task) -> str:
    """Return the state of a task, and that its health check has not succeeded yet."""
    is_unchecked = task.observed is not None and task.observed.health.name == "STARTING"
    if is_unchecked and _has_current_report(task) and not task.is_crash_looping:
        return f"{task_state_label(task)} (starting)"
    return task_state_label(task)


def _is_failing(task: Task) -> bool:
    is_bad = task.is_crash_looping or task.state.name in FAILING_STATES
    return is_bad and not task.is_replaced


def task_restart_count(task: Task) -> int:
    """Return how often a task's container ended by itself or lost a lease, and was restarted."""
    return restart_count(task.observed) if task.observed else 0


def _has_current_report(task: Task) -> bool:
    """Return whether a task's report reflects its current state."""
    return task.state.name != "UNKNOWN" and not task.is_replaced


def _format_traffic_share(task: Task) -> str:
    """Describe the traffic share of a task's revision during a canary update."""
    share = task.traffic_percent
    return "" if share is None else f"its revision gets {share} % of the traffic"


def task_revision(task: Task) -> int:
    """Return the newest revision that a task runs; 0: it has none."""
    return task.runs_revision or task.service_revision


def container_ids(tasks: Sequence[Task], *, with_ended: bool) -> list[str]:
    """Return Docker's ids of the containers of tasks: of those that run, or also of the others."""
    reports = [task.observed for task in tasks if task.observed and task.observed.container_id]
    running = ("RUNNING", "STOPPING")
    return [report.container_id for report in reports if with_ended or report.state.name in running]


def to_docker_state(task: Task) -> str:
    """Return the state that Docker would report for a task's container; empty: it is unknown."""
    match task.state.name:
        case "RUNNING" | "UNHEALTHY" | "STOPPING":
            return "paused" if task.observed and task.observed.is_paused else "running"
        case "PENDING" | "STARTING":
            return "restarting" if task_restart_count(task) else "created"
        case "COMPLETED" | "FAILED":
            return "restarting" if task.observed and task.observed.next_attempt_unix_s else "exited"
    return ""


def commit_to_json(commit: GitCommit | None) -> dict[str, object] | None:
    """Return a git commit as a JSON value."""
    if commit is None:
        return None
    return {"id": commit.id, "subject": commit.subject, "has_changes": commit.has_changes}
