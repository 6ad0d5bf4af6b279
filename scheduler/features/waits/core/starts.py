"""Decides when a wait ends that has the meaning of `docker compose`.

Compose returns once the containers have started, and fails as soon as one that it waits for is
unhealthy or has failed. A rolling update is always awaited, because it may be rolled back.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from dray.images import MISSING_BUILD_TEXT
from dray.model import AttemptState, DependencyCondition, Health
from dray.views import Service, SlotState, Task

_STARTED_STATES: Final = (AttemptState.RUNNING, AttemptState.COMPLETED, AttemptState.FAILED)


def map_conditions(services: Iterable[Service]) -> defaultdict[str, set[DependencyCondition]]:
    """Return the conditions that services require of others, by the name of the other one."""
    conditions = defaultdict[str, set[DependencyCondition]](set)
    for spec in (service.record.spec for service in services):
        for dependency in spec.depends_on:
            if dependency.required and not spec.is_stopped:
                conditions[dependency.service].add(dependency.condition)
    return conditions


def has_missed(
    tasks: Sequence[Task], conditions: set[DependencyCondition], *, is_updating: bool
) -> bool:
    """Return whether the tasks of a revision miss what is asked of them."""
    states = {task.state for task in tasks}
    if DependencyCondition.COMPLETED in conditions:
        return SlotState.FAILED in states
    needs_health = DependencyCondition.HEALTHY in conditions
    return needs_health and SlotState.UNHEALTHY in states and not is_updating


def lacks_build(tasks: Iterable[Task], since_unix_s: float) -> bool:
    """Return whether a task has found its built image on no node since a moment.

    An earlier failure does not count, because the user may have brought the image back.
    """
    return any(
        task.state is SlotState.FAILED and MISSING_BUILD_TEXT in task.reason
        for task in tasks
        if task.observed is not None and task.observed.since_unix_s >= since_unix_s
    )


def has_started(service: Service, tasks: Sequence[Task]) -> bool:
    """Return whether the tasks of a revision have all started, and the service has no others."""
    if (service.blocked_reason and not service.awaits_ports) or service.unpublished_nodes:
        return False
    started = sum(
        task.observed is not None and task.observed.state in _STARTED_STATES
        for task in tasks
        if not task.is_stopping
    )
    return 0 < started == service.desired == sum(slots.count for slots in service.slots)


def list_unready_reasons(tasks: Iterable[Task]) -> set[str]:
    """Return the reasons of the tasks that run, and are not ready yet."""
    return {
        task.reason
        for task in tasks
        if task.state is SlotState.RUNNING and not task.is_crash_looping
        if task.observed is not None and task.observed.health is Health.STARTING
    }
