"""Keeps Compose's container names for a project that has once had them: scripts rely on them."""

from __future__ import annotations

from dataclasses import replace

from dray.model import ProjectSource
from dray.scheduler.store.core.snapshot import Snapshot


def choose_source(
    snapshot: Snapshot, project: str, requested: ProjectSource | None
) -> ProjectSource | None:
    """Return the source that an apply stores; a takeover also outlasts `dray down`."""
    record = snapshot.projects.get(project)
    stored = record.source if record else None
    takeover = snapshot.takeovers.get(project)
    had_names = bool(record and stored and stored.has_compose_names and not record.is_removing)
    if had_names or (takeover and takeover.has_compose_names and not takeover.is_given_back):
        return replace(requested or stored or ProjectSource(), has_compose_names=True)
    return requested or stored
