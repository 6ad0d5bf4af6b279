"""Reads the releases of a project; docs/concepts/releases.md has the model."""

from __future__ import annotations

from dray.scheduler.store.core.snapshot import Snapshot


def get_release_number(snapshot: Snapshot, project: str) -> int:
    """Return the number of a project's newest release; 0: there is no such project."""
    record = snapshot.projects.get(project)
    return 0 if record is None else record.release or 1
