"""Reports runs that keep a scheduled job from running, as problems of the job."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from dray.model import ONLY_BY_HAND, ServiceKey, ServiceRecord
from dray.scheduler.planning.reconcile.run_progress import START_GRACE_S, is_run_outdated
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SlotState, Task

__all__ = ["describe_stuck_runs"]


def describe_stuck_runs(
    snapshot: Snapshot,
    job: ServiceRecord,
    tasks_of: Callable[[ServiceKey], list[Task]],
    now_unix_s: float,
) -> Iterator[str]:
    """Yield a problem for each run of a scheduled job that has no working container."""
    if job.spec.dray.schedule in ("", ONLY_BY_HAND):
        return
    for key, record in snapshot.services.items():
        run = record.spec.dray.run
        if run is None or run.stopped or (key.project, run.job) != (job.project, job.spec.name):
            continue
        tasks = tasks_of(key)
        if any(task.state is SlotState.RUNNING for task in tasks):
            continue
        is_late = now_unix_s >= record.created_unix_s + START_GRACE_S
        reason = next((task.reason for task in tasks if _is_stuck(task, is_late=is_late)), "")
        if reason:
            remedy = f"`dray stop {key.project}/{key.service}` stops it"
            if is_run_outdated(record, job):
                remedy = "the next scheduled run replaces it"
            yield f"run {run.number} is stuck: {reason}; {remedy}"


def _is_stuck(task: Task, *, is_late: bool) -> bool:
    if task.observed is not None and task.observed.next_attempt_unix_s:
        return True
    return is_late and task.state in (SlotState.PENDING, SlotState.STARTING)
