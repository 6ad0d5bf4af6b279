"""Decides whether a task may read the cluster's metrics."""

from __future__ import annotations

from dray.errors import PermissionDenied
from dray.names import NodeId, TaskId
from dray.scheduler.access.core.policy.confinement import has_tenant
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["check_may_read_metrics"]


def check_may_read_metrics(snapshot: Snapshot, node_id: NodeId, task_id: TaskId) -> None:
    """Check a node's claim that it asks for one of its tasks with `x-dray.read_metrics`.

    Raises:
        PermissionDenied: It has no such task, or the task is in a tenant's project.
    """
    assignment = snapshot.assignments.get(node_id)
    tasks = assignment.tasks if assignment is not None else ()
    task = next((task for task in tasks if task.task_id == task_id), None)
    record = (
        snapshot.service_revision(task.slot.service_key, task.service_revision) if task else None
    )
    if record is None or not record.spec.task.container.read_metrics:
        raise PermissionDenied("only a task with x-dray.read_metrics can read metrics")
    if has_tenant(snapshot, record.project):
        raise PermissionDenied(
            f"{record.project} is a tenant's project, and metrics show all projects"
        )
