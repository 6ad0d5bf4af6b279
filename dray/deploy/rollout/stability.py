"""Tracks whether the replicas of services stay up or crash while a command waits. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cluster.crash_loops import required_stable_uptime_s
from dray.model import JOB_KINDS, FailureAction, Health
from dray.views import RolloutState, Service, SlotState
from dray.views.text import pluralize

if TYPE_CHECKING:
    from dray.model import ServiceSpec, SlotKey
    from dray.names import TaskId
    from dray.views import Service, Task


# Many applications exit until their database accepts connections, which can take this long.
CRASH_LOOP_TIMEOUT_S: Final = 60.0


class TaskStabilityTracker:
    """Tracks for how long the wait has seen each task ready, on the local monotonic clock.

    The scheduler decides this only for the newest revision. After a rollback the tasks run an
    earlier one, so the service never counts as converged, however well it is scaled.
    """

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


@dataclass(slots=True)
class _RestartHistory:
    """The restart history of one service during the wait.

    Attributes:
        restarts: Restarts of its current tasks, as last reported.
        new_restarts: Restarts since the wait began.
        looping_since_s: Since when it has been in a crash loop, monotonic; None: it is in none.
        has_crash_looped_too_long: It crashed again after `CRASH_LOOP_TIMEOUT_S` in that loop.
        was_updating: The wait has seen its update run.
        restarts_at_completion: Those of the new tasks when that update completed.
        has_crashed_after_update: A new task has restarted since then.
    """

    restarts: int
    new_restarts: int = 0
    looping_since_s: float | None = None
    has_crash_looped_too_long: bool = False
    was_updating: bool = False
    restarts_at_completion: int | None = None
    has_crashed_after_update: bool = False

    def follow_update(self, service: Service) -> None:
        """Record the crashes that come too late for the update's own failure action."""
        state = service.rollout.state if service.rollout else None
        live = [count for count in service.slots if count.state is not SlotState.STOPPING]
        has_only_new_tasks = sum(count.count for count in live) == service.desired
        if state is RolloutState.RUNNING:
            self.was_updating, self.restarts_at_completion = True, None
        elif state is RolloutState.COMPLETED and self.was_updating and has_only_new_tasks:
            restarts = sum(count.restarts for count in live)
            if self.restarts_at_completion is None:
                self.restarts_at_completion = restarts
            self.has_crashed_after_update |= restarts > self.restarts_at_completion


class CrashTracker:
    """The crashes of services since the wait began."""

    def __init__(self) -> None:
        """Start with none."""
        self._histories: dict[str, _RestartHistory] = {}

    def observe(self, service: Service, now_s: float) -> None:
        """Record a service's newest state. Jobs are ignored: they have their own attempt limit."""
        if service.record.spec.mode.kind in JOB_KINDS:
            return
        restarts = sum(count.restarts for count in service.slots)
        history = self._histories.setdefault(service.record.spec.name, _RestartHistory(restarts))
        policy = service.record.spec.update
        if policy.failure_action is not FailureAction.CONTINUE and not policy.failure_ratio_max:
            history.follow_update(service)
        added = max(0, restarts - history.restarts)
        history.restarts, history.new_restarts = restarts, history.new_restarts + added
        is_looping = any(count.crash_looping for count in service.slots)
        # Unhealthy replicas restart in turns, and seem to have left the loop while they wait.
        is_waiting = any(count.state is SlotState.UNHEALTHY for count in service.slots)
        if not (is_looping or is_waiting):
            history.looping_since_s, history.has_crash_looped_too_long = None, False
        elif history.looping_since_s is None:
            history.looping_since_s = now_s
        elif added and now_s - history.looping_since_s >= CRASH_LOOP_TIMEOUT_S:
            history.has_crash_looped_too_long = True

    def has_crashed(self, name: str) -> bool:
        """Return whether a task of a service has restarted since the wait began."""
        return name in self._histories and self._histories[name].new_restarts > 0

    def has_crash_looped_too_long(self, name: str) -> bool:
        """Return whether a service has been in a crash loop for too long to wait any longer."""
        return name in self._histories and self._histories[name].has_crash_looped_too_long

    def has_crashed_after_update(self, name: str) -> bool:
        """Return whether a service's update has completed during the wait, and then crashed."""
        return name in self._histories and self._histories[name].has_crashed_after_update

    def restart_warnings(self, name: str) -> tuple[str, ...]:
        """Return a warning for a service that crashed during the wait and has recovered."""
        history = self._histories.get(name, _RestartHistory(0))
        count = min(history.new_restarts, history.restarts)  # not those of replaced containers
        if not count:
            return ()
        return (f"{pluralize(count, 'restart')} before it stayed up; `dray ps -a` shows why",)
