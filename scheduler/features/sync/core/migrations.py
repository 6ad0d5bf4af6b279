"""Holds a commit back while a migration runs: applying it could stop the job, or its database."""

from __future__ import annotations

from dray.errors import FailedPrecondition
from dray.model import AttemptState, DependencyCondition, ServiceKey
from dray.scheduler.features.sync.core.release import is_forced
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.records import SyncRecord
from dray.views import Task

__all__ = ["MigrationRunning", "describe_migration_wait"]


class MigrationRunning(FailedPrecondition):
    """A commit has to wait; the sync has not failed."""


def describe_migration_wait(state: ClusterState, sync: SyncRecord, commit: str) -> str:
    """Return why a new commit must wait, or "". A migration is a job that a service waits for."""
    if is_forced(sync) or (sync.deployment and sync.deployment.commit == commit):
        return ""
    migrations = {
        dependency.service
        for record in services_of(state.snapshot, sync.project).values()
        for dependency in record.spec.depends_on
        if dependency.condition is DependencyCondition.COMPLETED
    }
    for name in sorted(migrations):
        key = ServiceKey(sync.project, name)
        if key in state.snapshot.services and any(map(_may_be_working, state.tasks_of(key))):
            return (
                f"commit {commit[:8]} waits for {name} to finish "
                f"(`dray sync run --force {sync.project}` does not wait)"
            )
    return ""


def _may_be_working(task: Task) -> bool:
    """A job that cannot start or keeps failing must not hold back the commit that fixes it."""
    if task.task_id is None or task.is_stopping or task.is_crash_looping:
        return False
    if task.observed is None:  # a new leader has no reports yet
        return True
    return AttemptState.CREATING <= task.observed.state <= AttemptState.RUNNING
