"""Detects new registry credentials or a new image pin, which justify retrying a failed pull."""

from __future__ import annotations

from dray.images import registry_of
from dray.model import ContentKind
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks

__all__ = ["has_new_image_source"]


def has_new_image_source(
    before: AssignedTasks | None, after: AssignedTasks, task_id: TaskId
) -> bool:
    """Return whether a task has another login for its registry, or a pin that it lacked."""
    if before is None or task_id not in before.tasks or task_id not in after.tasks:
        return False
    return _get_image_and_login_digest(before, task_id) != _get_image_and_login_digest(
        after, task_id
    )


def _get_image_and_login_digest(assigned: AssignedTasks, task_id: TaskId) -> tuple[str, bytes]:
    """Return the image of a task, and the digest of its login."""
    task = assigned.tasks[task_id]
    reference = assigned.get_spec_entry(task).template.container.image.reference
    key = (ContentKind.REGISTRY_AUTH, registry_of(reference))
    contents = assigned.get_project_parts(task.slot.project).contents
    return reference, next((ref.digest for ref in contents if (ref.kind, ref.key) == key), b"")
