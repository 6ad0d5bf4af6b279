"""Reports what a deployment changes about the replication of existing volumes. Pure."""

from __future__ import annotations

from dray.compose.changes.diff import diff_replication
from dray.model import ProjectSpec

__all__ = ["list_replication_notes"]


def list_replication_notes(
    deployed: ProjectSpec | None, project: ProjectSpec, *, is_confidential: bool = False
) -> list[str]:
    """Return the lines about `copies` and `every`; no service changes, so nothing else shows them.

    Args:
        deployed: The project before the deployment; None: it is new.
        project: What the deployment applies.
        is_confidential: Values may come from an encrypted env file, so none is shown.
    """
    existing = {volume.key: volume for volume in deployed.volumes} if deployed else {}
    notes: list[str] = []
    for volume in project.volumes:
        old = existing.get(volume.key)
        if old is None or old.name != volume.name:
            continue
        notes += [
            f"note: {change.path} changes" if is_confidential else f"note: {change}"
            for change in diff_replication(old, volume)
        ]
        if (old.copies > 1) != (volume.copies > 1):
            kind = "a replicated" if volume.copies > 1 else "a plain"
            notes.append(
                f"note: {project.name}/{volume.key} becomes {kind} volume shortly after the "
                "deployment; its services are stopped while the data is copied on its node, and "
                "`dray volume ls` shows the progress"
            )
    return notes
