"""Decides from a service's tasks whether its replicas run and have stayed up. Pure.

The scheduler decides this only for the newest revision. After a rollback the tasks run an earlier
one, so the service never counts as converged, however well it is scaled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dray.cluster.crash_loops import required_stable_uptime_s
from dray.model import Health
from dray.views import SlotState

if TYPE_CHECKING:
    from dray.model import ServiceSpec, SlotKey
    from dray.names import TaskId
    from dray.views import Service, Task

__all__ = ["TaskStabilityTracker"]


class TaskStabilityTracker:
    """Tracks for how long the wait has seen each task ready, on the local monotonic clock."""

    def __init__(self) -> None:
        """Start without tasks."""
        self._tasks_and_ready_times: dict[tuple[SlotKey, TaskId | None], tuple[Task, float]] = {}

    def observe(self, task: Task, now_s: float, *, is_deleted: bool = False) -> None:
        """Record a task's newest state; a restart or an unready state resets its time."""
        key = (task.slot, task.task_id)
        previous, since_s = self._tasks_and_ready_times.pop(key, (task, now_s))
        if is_deleted or not _is_ready(task):
            return
        is_same_attempt = _attempt_number(previous) == _attempt_number(task)
        self._tasks_and_ready_times[key] = (task, since_s if is_same_attempt else now_s)

    def clear(self) -> None:
        """Drop all tasks, because the watch will resend them."""
        self._tasks_and_ready_times.clear()

    def has_stable_replicas(self, service: Service, now_s: float) -> bool:
        """Return whether a service has exactly its desired replicas, and each has stayed up."""
        spec = service.record.spec
        stable_count = sum(
            now_s - since_s >= _required_uptime_s(task, spec)
            for task, since_s in self._tasks_and_ready_times.values()
            if task.slot.service == spec.name
        )
        return stable_count == service.desired == sum(slots.count for slots in service.slots)


def _attempt_number(task: Task) -> int:
    return task.observed.attempt if task.observed else 0


def _is_ready(task: Task) -> bool:
    """Return whether a task runs and has passed its health check, sleeps, or is done for good."""
    report = task.observed
    if report is None or task.is_crash_looping or task.is_stopping:
        return False
    if task.state is SlotState.COMPLETED:
        return not report.next_attempt_unix_s
    if report.is_asleep:
        return task.state is not SlotState.UNKNOWN
    return task.state is SlotState.RUNNING and report.health is not Health.STARTING


def _required_uptime_s(task: Task, spec: ServiceSpec) -> float:
    """Return how long a ready task must stay up, by the scheduler's rule for convergence."""
    report = task.observed
    assert report is not None, task
    after_crashes_s = required_stable_uptime_s(report.short_runs_s)
    if report.health is Health.HEALTHY:
        return after_crashes_s
    return max(spec.update.monitor_s, after_crashes_s)
