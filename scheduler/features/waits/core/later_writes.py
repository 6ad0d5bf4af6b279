"""Finds the later write that has undone an awaited one, and says who made it.

Scaling, a restart, a new value of a secret and a deployment of the same content undo nothing.
"""

from __future__ import annotations

from typing import Final

from dray.cluster.revisions import has_same_content
from dray.model import EventKind, ServiceKey, ServiceRecord, ServiceRevision
from dray.scheduler.state.core.changes import list_revision_changes
from dray.scheduler.state.core.lookup import refuse_if_unreadable
from dray.scheduler.store.core.events import events_newest_first
from dray.scheduler.store.core.keys import project_key, service_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    ChangeKind,
    NextAction,
    ServiceChange,
    WaitGoal,
    WaitOutcome,
    WaitQuery,
    WaitResult,
)
from dray.views.text import RESTART_PATH, format_difference

ENDING_GOALS: Final = (WaitGoal.STOPPED, WaitGoal.REMOVED)
_UNKNOWN_USER: Final = "somebody else"
_REPLICAS_PATH: Final = "deploy.replicas"


class LaterWrites:
    """Compares the store with one write, which it must already show.

    Attributes:
        project_created_unix_s: As in `WaitPosition`.
    """

    def __init__(self, query: WaitQuery, project_created_unix_s: float) -> None:
        self.project_created_unix_s = project_created_unix_s
        self._query = query
        self._equivalents: dict[str, ServiceRecord] = {}  # the store keeps only a few revisions

    def find_failure(self, snapshot: Snapshot) -> WaitResult | None:
        """Return the result if the write has been undone."""
        refuse_if_unreadable(snapshot, project=self._query.project)  # that is no removal
        query, project = self._query, snapshot.projects.get(self._query.project)
        if project is not None:
            self.project_created_unix_s = self.project_created_unix_s or project.created_unix_s
        is_kept = project is not None and not project.is_removing
        is_kept &= project is not None and project.created_unix_s == self.project_created_unix_s
        if query.changes and not (is_kept or query.goal in ENDING_GOALS):
            by = _find_remover(snapshot, query.project)
            text = f"project {query.project} was removed by {by} meanwhile"
            return WaitResult(WaitOutcome.REMOVED, text)
        failures = (self._check_service(snapshot, change) for change in query.changes)
        return next(filter(None, failures), None)

    def is_project_gone(self, snapshot: Snapshot) -> bool:
        """Return whether a removal has ended; a later project may have the name already."""
        name = self._query.project
        if (project := snapshot.projects.get(name)) is None:
            return True
        is_later = 0 < self._query.revision < snapshot.mod_revisions[project_key(name)]
        is_other = project.created_unix_s != self.project_created_unix_s
        return is_other or (is_later and not project.is_removing)

    def _check_service(self, snapshot: Snapshot, change: ServiceChange) -> WaitResult | None:
        key = ServiceKey(self._query.project, change.service)
        newest = snapshot.services.get(key)

        def fail(outcome: WaitOutcome, verb: str) -> WaitResult:
            by = (newest or snapshot.projects[key.project]).by or _UNKNOWN_USER
            text = f"{key.project}/{key.service} was {verb} by {by} meanwhile"
            return WaitResult(outcome, text, key.service)

        if change.kind is ChangeKind.KEPT:
            return None
        if newest is None:
            awaits_end = change.kind is ChangeKind.REMOVED or self._query.goal in ENDING_GOALS
            return None if awaits_end else fail(WaitOutcome.REMOVED, "removed")
        if not change.revision or newest.revision == change.revision:
            return None
        if change.kind is ChangeKind.REMOVED or newest.revision < change.revision:
            # A lower number is that of a project which was removed and deployed again.
            is_later = 0 < self._query.revision < snapshot.mod_revisions[service_key(key)]
            return fail(WaitOutcome.REPLACED, "deployed again") if is_later else None
        own = self._equivalents.get(key.service) or _find_oldest(snapshot, key, change.revision)
        if own.revision == newest.revision:
            return None
        if newest.spec.is_stopped and not own.spec.is_stopped:
            return fail(WaitOutcome.STOPPED, "stopped")
        if own.spec.is_stopped and not newest.spec.is_stopped:
            return fail(WaitOutcome.REPLACED, "started")
        if self._query.goal is not WaitGoal.STOPPED and not has_same_content(own, newest):
            return _describe_replacement(own, newest, fail(WaitOutcome.REPLACED, "changed"))
        self._equivalents[key.service] = newest
        return None


def _find_oldest(snapshot: Snapshot, key: ServiceKey, first: int) -> ServiceRecord:
    """Return the revision with a number, or the next one that is kept."""
    newest = snapshot.services[key]
    numbers = map(ServiceRevision, range(max(first, 1), newest.revision))
    return next(filter(None, (snapshot.service_revision(key, n) for n in numbers)), newest)


def _describe_replacement(own: ServiceRecord, new: ServiceRecord, result: WaitResult) -> WaitResult:
    """Add what differs. Only an image is shown with its value: others may be confidential."""
    reasons = tuple(
        f"{result.service}: "
        + (format_difference(change) if change.path == "image" else f"{change.path} differs")
        for change in list_revision_changes(own, new, ())
        if change.path not in (RESTART_PATH, _REPLICAS_PATH)
    )
    command = f"dray history {new.project}/{result.service}"
    actions = (NextAction(command=command, purpose="lists both revisions"),)
    return WaitResult(result.outcome, result.message, result.service, reasons, actions=actions)


def _find_remover(snapshot: Snapshot, name: str) -> str:
    project = snapshot.projects.get(name)
    if project is not None and project.is_removing:
        return project.by or _UNKNOWN_USER
    users = (
        event.by
        for event in events_newest_first(snapshot.events)
        if (event.kind, event.subject, event.reason)
        == (EventKind.PROJECT, name, "project removing")
    )
    return next(users, "") or _UNKNOWN_USER
