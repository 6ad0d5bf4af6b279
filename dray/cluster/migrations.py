"""Defines a migration, and when a deployment that stopped it could leave its work half done."""

from __future__ import annotations

from collections.abc import Iterable

from dray.model import AttemptState, DependencyCondition, ServiceSpec
from dray.views import Task


def list_migrations(services: Iterable[ServiceSpec]) -> set[str]:
    """Return the jobs whose completion one of the services waits for."""
    return {
        dependency.service
        for spec in services
        for dependency in spec.depends_on
        if dependency.condition is DependencyCondition.COMPLETED
    }


def may_be_working(task: Task) -> bool:
    """Return whether a deployment waits for a migration's task.

    One that cannot start or keeps failing must not hold back the deployment that fixes it.
    """
    if task.task_id is None or task.is_stopping or task.is_crash_looping:
        return False
    if task.observed is None:  # a new leader has no reports yet
        return True
    return AttemptState.CREATING <= task.observed.state <= AttemptState.RUNNING
