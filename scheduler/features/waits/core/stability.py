"""Tracks whether the replicas of a service stay up or crash while a command waits."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from dray.cluster.crash_loops import required_stable_uptime_s
from dray.model import JOB_KINDS, FailureAction, Health
from dray.views import RolloutState, Service, SlotState, Task
from dray.views.text import pluralize

# Many applications exit until their database accepts connections, which can take this long.
CRASH_LOOP_TIMEOUT_S: Final = 60.0


def has_stable_replicas(service: Service, tasks: Iterable[Task], now_unix_s: float) -> bool:
    """Return whether a service has exactly its desired replicas, and each has stayed up.

    After a rollback the tasks run an earlier revision, so the service never counts as converged.
    """
    monitor_s = service.record.spec.update.monitor_s
    stable_count = sum(_is_stable(task, monitor_s, now_unix_s) for task in tasks)
    return stable_count == service.desired == sum(slots.count for slots in service.slots)


def _is_stable(task: Task, monitor_s: float, now_unix_s: float) -> bool:
    """Return whether a task has been ready for long enough, sleeps, or is done for good."""
    report = task.observed
    if report is None or task.is_crash_looping or task.is_stopping:
        return False
    if task.state is SlotState.COMPLETED:
        return not report.next_attempt_unix_s
    if report.is_asleep:
        return task.state is not SlotState.UNKNOWN
    uptime_s = required_stable_uptime_s(report.short_runs_s)
    if report.health is not Health.HEALTHY:
        uptime_s = max(monitor_s, uptime_s)
    is_ready = task.state is SlotState.RUNNING and report.health is not Health.STARTING
    return is_ready and (not uptime_s or now_unix_s >= report.started_unix_s + uptime_s)


@dataclass(slots=True)
class RestartHistory:
    """The restarts of one service during the wait.

    Attributes:
        restarts: Restarts of its current tasks, as last reported; None: it was not seen yet.
        new_restarts: Restarts since the wait began.
        looping_since_s: Since when it has been in a crash loop, monotonic; None: it is in none.
        has_crash_looped_too_long: It crashed again after `CRASH_LOOP_TIMEOUT_S` in that loop.
        was_updating: Its update has run since the write.
        restarts_at_completion: Those of the new tasks when that update completed.
        has_crashed_after_update: A new task has restarted since then.
    """

    restarts: int | None = None
    new_restarts: int = 0
    looping_since_s: float | None = None
    has_crash_looped_too_long: bool = False
    was_updating: bool = False
    restarts_at_completion: int | None = None
    has_crashed_after_update: bool = False

    def observe(self, service: Service, now_s: float) -> None:
        """Record a service's newest state. Jobs are ignored: they have their own attempt limit."""
        if service.record.spec.mode.kind in JOB_KINDS:
            return
        policy = service.record.spec.update
        if policy.failure_action is not FailureAction.CONTINUE and not policy.failure_ratio_max:
            self._follow_update(service)
        restarts = sum(count.restarts for count in service.slots)
        added = 0 if self.restarts is None else max(0, restarts - self.restarts)
        self.restarts, self.new_restarts = restarts, self.new_restarts + added
        is_looping = any(count.crash_looping for count in service.slots)
        # Unhealthy replicas restart in turns, and seem to have left the loop while they wait.
        is_waiting = any(count.state is SlotState.UNHEALTHY for count in service.slots)
        if not (is_looping or is_waiting):
            self.looping_since_s, self.has_crash_looped_too_long = None, False
        elif self.looping_since_s is None:
            self.looping_since_s = now_s
        elif added and now_s - self.looping_since_s >= CRASH_LOOP_TIMEOUT_S:
            self.has_crash_looped_too_long = True

    def _follow_update(self, service: Service) -> None:
        """Record the crashes that come too late for the update's own failure action."""
        state = service.rollout.state if service.rollout else None
        live = [count for count in service.slots if count.state is not SlotState.STOPPING]
        has_only_new_tasks = sum(count.count for count in live) == service.desired
        is_known = all(count.state is not SlotState.UNKNOWN for count in live)
        if state is RolloutState.RUNNING:
            self.was_updating, self.restarts_at_completion = True, None
        elif state is RolloutState.COMPLETED and self.was_updating and has_only_new_tasks:
            restarts = sum(count.restarts for count in live)
            if self.restarts_at_completion is not None:
                self.has_crashed_after_update |= restarts > self.restarts_at_completion
            elif is_known:  # a new leader has no counts until the nodes report
                self.restarts_at_completion = restarts

    def list_warnings(self) -> tuple[str, ...]:
        """Return a warning if the service has crashed during the wait, and has recovered."""
        count = min(self.new_restarts, self.restarts or 0)  # not those of replaced containers
        if not count:
            return ()
        return (f"{pluralize(count, 'restart')} before it stayed up; `dray ps -a` shows why",)
