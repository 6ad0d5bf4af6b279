"""Decides when a wait ends that has the meaning of `docker compose`. Pure.

Compose returns once the containers have started, and fails as soon as one that it waits for is
unhealthy or has failed. A rolling update is always awaited, because it may be rolled back.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from dray.model import AttemptState, DependencyCondition, Health
from dray.views import RolloutState, SlotState

if TYPE_CHECKING:
    from dray.model import SlotKey
    from dray.names import TaskId
    from dray.views import Service, Task

_STARTED_STATES: Final = (AttemptState.RUNNING, AttemptState.COMPLETED, AttemptState.FAILED)


class StartTracker:
    """Tracks whether the containers of services have started."""

    def __init__(self, replaced: Collection[str] = (), *, needs_health: bool = False) -> None:
        """Start without tasks.

        Args:
            replaced: The services that get a rolling update.
            needs_health: A start is not enough, as with `--wait`.
        """
        self._replaced, self._needs_health = replaced, needs_health
        self._tasks: dict[str, dict[tuple[SlotKey, TaskId | None], Task]] = {}  # by service

    def observe(self, task: Task, *, is_deleted: bool = False) -> None:
        """Record a task's newest state."""
        tasks = self._tasks.setdefault(task.slot.service, {})
        if is_deleted:
            tasks.pop((task.slot, task.task_id), None)
        else:
            tasks[task.slot, task.task_id] = task

    def clear(self) -> None:
        """Drop all tasks, because the watch will resend them."""
        self._tasks.clear()

    def has_failed(self, service: Service, revision: int, awaited: Iterable[Service]) -> bool:
        """Return whether a service misses what the command, or another service, waits for."""
        name = service.record.spec.name
        if not any(t.state in (SlotState.FAILED, SlotState.UNHEALTHY) for t in self._list(name)):
            return False
        states = {task.state for task in self._list(name) if task.runs_revision >= revision}
        conditions = _list_conditions(name, awaited)
        if DependencyCondition.COMPLETED in conditions:
            return SlotState.FAILED in states
        needs_health = self._needs_health or DependencyCondition.HEALTHY in conditions
        return needs_health and SlotState.UNHEALTHY in states and not self._is_updating(service)

    def has_started(self, service: Service, revision: int, awaited: Iterable[Service]) -> bool:
        """Return whether all containers of a revision have started, and nothing more is asked."""
        name = service.record.spec.name
        is_blocked = bool(service.blocked_reason) and not service.awaits_ports
        if self._needs_health or is_blocked or service.unpublished_nodes:
            return False
        started = [
            task
            for task in self._list(name)
            if task.runs_revision >= revision and not task.is_stopping
            if task.observed is not None and task.observed.state in _STARTED_STATES
        ]
        return (
            0 < len(started) == service.desired == sum(slots.count for slots in service.slots)
            and not self._is_updating(service)
            and _list_conditions(name, awaited) <= {DependencyCondition.STARTED}
        )

    def list_unready_reasons(self, name: str) -> set[str]:
        """Return the reasons of a service's tasks that run, and are not ready yet."""
        return {
            task.reason
            for task in self._list(name)
            if task.state is SlotState.RUNNING and not task.is_crash_looping
            if task.observed is not None and task.observed.health is Health.STARTING
        }

    def _list(self, name: str) -> Iterable[Task]:
        return self._tasks.get(name, {}).values()

    def _is_updating(self, service: Service) -> bool:
        is_rolling = service.rollout is not None and service.rollout.state is RolloutState.RUNNING
        return is_rolling or service.record.spec.name in self._replaced


def _list_conditions(name: str, services: Iterable[Service]) -> set[DependencyCondition]:
    """Return the conditions that services require of the one with this name."""
    return {
        dependency.condition
        for service in services
        if not service.record.spec.is_stopped
        for dependency in service.record.spec.depends_on
        if dependency.service == name and dependency.required
    }
