"""Refuses a write to a project that has changed, cannot be read, or is busy."""

from __future__ import annotations

from dray.errors import FailedPrecondition
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import WriteContext, check_revision
from dray.scheduler.state.core.lookup import (
    find_project,
    refuse_if_unreadable,
)
from dray.scheduler.store.core.keys import project_key
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot


def load_project_for_write(
    snapshot: Snapshot, project: str, call: WriteContext
) -> ProjectRecord | None:
    """Return a project as it is, if there is one.

    Raises:
        RevisionConflict: It has another revision than `call.if_revision`.
        FailedPrecondition: Something that is stored of it cannot be read.
    """
    refuse_if_unreadable(snapshot, project=project)
    revision = snapshot.mod_revisions.get(project_key(project), 0)
    check_revision(f"project {project}", call.if_revision, revision)
    return snapshot.projects.get(project)


def find_writable_project(snapshot: Snapshot, project: str, call: WriteContext) -> ProjectRecord:
    """Return a project that can be changed.

    Raises:
        DrayError: It does not exist, is being removed, or is not what the caller has read.
    """
    load_project_for_write(snapshot, check_project_name(project), call)
    record = find_project(snapshot, project)
    refuse_if_busy(snapshot, project)
    return record


def refuse_if_busy(snapshot: Snapshot, project: str) -> None:
    """Raise `FailedPrecondition` while a project is being imported, given back or removed."""
    if (takeover := snapshot.takeovers.get(project)) and takeover.is_running:
        raise FailedPrecondition(
            f"project {project} is being imported from `docker compose`, or returned to it",
            hint=f"`dray import compose {project}` waits for that",
        )
    record = snapshot.projects.get(project)
    if record is not None and record.is_removing:
        raise FailedPrecondition(
            f"project {record.spec.name} is being removed", hint="wait until it is removed"
        )
