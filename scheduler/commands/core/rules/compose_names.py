"""Keeps the flag by which a node of 904913595 gives a project's containers Compose's names."""

from __future__ import annotations

from dataclasses import replace

from dray.model import ProjectSource
from dray.scheduler.store.core.snapshot import Snapshot


def choose_source(
    snapshot: Snapshot, project: str, requested: ProjectSource | None
) -> ProjectSource | None:
    """Return the source that an apply stores, so that a rollback renames no container."""
    record = snapshot.projects.get(project)
    stored = record.source if record else None
    if requested and stored and stored.has_compose_names:
        return replace(requested, has_compose_names=True)
    return requested or stored
